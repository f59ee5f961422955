//! `cargo xtask budget`: fails if a crate's source or machine code has outgrown `xtask/budget.yaml`.

mod code;
mod lines;
mod record;

use std::path::{Path, PathBuf};

use anyhow::{Result, ensure};
use clap::ValueEnum;

use crate::static_build::Arch;
use record::{FILE, Reason, Record, Section};

#[derive(Default, clap::Args)]
pub(crate) struct Options {
    /// Only this section
    section: Option<Section>,
    /// Write the figures that have changed into the record
    #[arg(long)]
    record: bool,
    /// Why a row of the section is new or has grown; repeat it for each such row
    #[arg(long = "reason", value_name = "ROW=TEXT", requires_all = ["record", "section"])]
    reasons: Vec<Reason>,
    /// The link map of a release build, instead of a fresh build; `cargo xtask layout` leaves target/release/pintle.map
    #[arg(long, value_name = "FILE")]
    map: Option<PathBuf>,
}

/// Checks or records each section, and reports all that fail. Measuring `code` replaces `target/release/pintle`.
pub(crate) fn run(workspace: &Path, options: &Options) -> Result<()> {
    ensure!(
        options.map.is_none() || options.section != Some(Section::Lines),
        "--map needs the section `code`"
    );
    let mut record = Record::read(workspace)?;
    let sections = match &options.section {
        Some(section) => std::slice::from_ref(section),
        None => Section::value_variants(),
    };
    let can_measure_code = Arch::HOST == Arch::Amd64 || options.map.is_some();
    let mut faults = Vec::new();
    for &section in sections {
        if section == Section::Code && !can_measure_code {
            let need = "code is measured only on an x86-64 host, or with --map";
            ensure!(options.section.is_none(), need);
            println!("budget: skipped: {need}");
            continue;
        }
        if let Err(error) = apply(workspace, options, &mut record, section) {
            faults.push(format!("{section}: {error:#}"));
        }
    }
    ensure!(faults.is_empty(), "budget:\n{}", faults.join("\n"));
    Ok(())
}

fn apply(workspace: &Path, options: &Options, record: &mut Record, section: Section) -> Result<()> {
    let measured = match section {
        Section::Lines => lines::measure(workspace)?,
        Section::Code => code::measure(workspace, options.map.as_deref())?,
    };
    if options.record {
        record.update(section, &measured, &options.reasons)?;
        record.write(workspace)?;
        println!("budget: {section} is recorded in {FILE}");
    } else {
        record.check(section, &measured)?;
        println!("budget: {section} is within {FILE}");
    }
    Ok(())
}
