//! `cargo xtask budget`: fails if the code or the test run has outgrown `xtask/budget.yaml`.

mod code;
mod record;
pub(crate) mod shares;

use std::path::{Path, PathBuf};

use anyhow::{Result, ensure};
use clap::ValueEnum;

use record::{FILE, Measurement, Record, Section};

#[derive(clap::Args)]
pub(crate) struct Options {
    /// Only this section; may be repeated
    #[arg(value_name = "SECTION")]
    sections: Vec<Section>,
    /// Write the figures that have changed into the record
    #[arg(long)]
    record: bool,
    /// Why the figures have grown; it is recorded with each of them
    #[arg(long, value_name = "TEXT", requires = "record")]
    reason: Option<String>,
    /// The link map of a release build, instead of a fresh build; `cargo xtask layout` leaves target/release/pintle.map
    #[arg(long, value_name = "FILE")]
    map: Option<PathBuf>,
}

/// Checks or records each section, and reports all that fail.
pub(crate) fn run(workspace: &Path, options: &Options) -> Result<()> {
    let mut record = Record::read(workspace)?;
    let sections = match options.sections.as_slice() {
        [] => Section::value_variants(),
        given => given,
    };
    let mut faults = Vec::new();
    for &section in sections {
        match apply(workspace, options, &mut record, section) {
            Ok(()) if options.record => {
                record.write(workspace)?;
                println!("budget: {section} is recorded in {FILE}");
            }
            Ok(()) => println!("budget: {section} is within {FILE}"),
            Err(error) => faults.push(format!("{section}: {error:#}")),
        }
    }
    ensure!(faults.is_empty(), "budget:\n{}", faults.join("\n"));
    Ok(())
}

fn apply(workspace: &Path, options: &Options, record: &mut Record, section: Section) -> Result<()> {
    let measure = || -> Result<Measurement> {
        match section {
            Section::Code => code::measure(workspace, options.map.as_deref()),
            Section::Steps | Section::Tests => shares::measure(workspace, section, options.record),
        }
    };
    if options.record {
        return record.update(section, &measure()?, options.reason.as_deref());
    }
    record.require(section)?;
    record.check(section, &measure()?)
}

/// The part of the check that needs no earlier test run. It replaces `target/release/pintle`.
pub(crate) fn check_code(workspace: &Path) -> Result<()> {
    let record = Record::read(workspace)?;
    for &section in Section::value_variants() {
        record.require(section)?;
    }
    record.check(Section::Code, &code::measure(workspace, None)?)
}
