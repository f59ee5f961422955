//! Generates `docs/commands.md` and the tables of `docs/configuration.md`, and tests that they are current.

use std::fmt::Write;
use std::path::{Path, PathBuf};

use clap::{Arg, Command};
use regex::Regex;

use super::help::GROUPS;
use super::tests::{root, walk};
use crate::config::reference::{SECTIONS, keys};

/// Described once, as `pintle why` has them.
const COMMON: [&str; 4] = ["output", "kubeconfig", "context", "namespace"];
const INTRODUCTION: &str = "# Commands

This page is generated from the program. `pintle COMMAND --help` has details and examples.

## Common flags

Every command takes `--data-dir` and `--run-dir`; see [Environment](configuration.md#environment). These flags appear
in brackets below:
";

fn page(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("docs")
        .join(name)
}

/// Puts flags in code spans, where a renderer leaves their dashes alone.
fn markdown(text: Option<&clap::builder::StyledStr>, flag: &Regex) -> String {
    let text = text.expect("a description").to_string();
    let pieces = text.split('`').enumerate().map(|(index, piece)| {
        if index.is_multiple_of(2) {
            flag.replace_all(piece, "`$0`")
        } else {
            piece.into()
        }
    });
    pieces.collect::<Vec<_>>().join("`")
}

fn value_name(arg: &Arg) -> String {
    let values = arg.get_possible_values();
    let names: Vec<_> = values
        .iter()
        .map(clap::builder::PossibleValue::get_name)
        .collect();
    if names.is_empty() {
        arg.get_value_names().unwrap()[0].to_string()
    } else {
        names.join("|")
    }
}

fn item(arg: &Arg, flag: &Regex) -> String {
    let short = arg
        .get_short()
        .map_or_else(String::new, |it| format!("-{it}, "));
    let (mut value, mut default) = (String::new(), String::new());
    if arg.get_action().takes_values() {
        value = format!(" {}", value_name(arg));
        if let Some(it) = arg.get_default_values().iter().find(|it| !it.is_empty())
            && !arg.is_hide_default_value_set()
        {
            default = format!(" [default: {}]", it.to_string_lossy());
        }
    }
    let (long, help) = (arg.get_long().unwrap(), markdown(arg.get_help(), flag));
    format!("- `{short}--{long}{value}`: {help}{default}\n")
}

/// Whether the flag of `up` or `agent` sets this key of the config file.
fn sets(arg: &Arg, key: &str) -> bool {
    arg.get_id()
        .as_str()
        .replace('_', "")
        .eq_ignore_ascii_case(key)
}

fn commands(root: &Command) -> String {
    let flag = Regex::new("--[a-z-]+").unwrap();
    let why = root.find_subcommand("why").unwrap().get_arguments();
    let common: Vec<_> = why
        .filter(|it| COMMON.contains(&it.get_id().as_str()))
        .collect();
    let (mut text, keys) = (format!("{INTRODUCTION}\n"), keys());
    text.extend(common.iter().map(|it| item(it, &flag)));
    for (title, names) in GROUPS {
        write!(text, "\n## {title}\n").unwrap();
        let tops = names.iter().filter(|it| **it != "help");
        let all =
            tops.flat_map(|it| walk(&format!("pintle {it}"), root.find_subcommand(it).unwrap()));
        for (mut usage, command) in all.filter(|it| !it.1.has_subcommands()) {
            let starts_node = ["up", "agent"].contains(&command.get_name());
            let (mut items, mut settings) = (String::new(), Vec::new());
            let mut args: Vec<_> = command.get_arguments().collect();
            if usage == "pintle check" {
                let up = root.find_subcommand("up").unwrap();
                args.retain(|arg| up.get_arguments().all(|it| it.get_id() != arg.get_id()));
                items.push_str("- the flags of `pintle up`\n");
            }
            for arg in args {
                let Some(long) = arg.get_long() else {
                    let many = matches!(arg.get_action(), clap::ArgAction::Append);
                    let name = value_name(arg) + if many { "..." } else { "" };
                    let name = if arg.is_required_set() {
                        name
                    } else {
                        format!("[{name}]")
                    };
                    write!(usage, " {name}").unwrap();
                    continue;
                };
                if common.iter().any(|it| it.get_help() == arg.get_help()) {
                    write!(usage, " [--{long}]").unwrap();
                } else if starts_node && keys.iter().any(|key| sets(arg, key)) {
                    settings.push(format!("`--{long}`"));
                } else if !arg.is_global_set() && long != "help" {
                    items.push_str(&item(arg, &flag));
                }
            }
            if !settings.is_empty() {
                writeln!(
                    items,
                    "- {}: see [Configuration](configuration.md)",
                    settings.join(", ")
                )
                .unwrap();
            }
            write!(text, "\n**`{usage}`**").unwrap();
            for alias in command.get_visible_aliases() {
                write!(text, " or `{alias}`").unwrap();
            }
            writeln!(text, ": {}.", markdown(command.get_about(), &flag)).unwrap();
            if !items.is_empty() {
                write!(text, "\n{items}").unwrap();
            }
        }
    }
    text
}

/// Replaces the first table after the heading of each section.
fn configuration(root: &Command, mut text: String) -> String {
    let up = root.find_subcommand("up").unwrap();
    for (heading, rows) in SECTIONS {
        let mut table = "| setting | default | meaning |\n|---|---|---|\n".to_owned();
        for (names, default, meaning) in *rows {
            let mut cell = Vec::new();
            for key in names.split(' ') {
                let flag = up.get_arguments().find(|it| sets(it, key));
                cell.push(format!("`{key}`"));
                cell.extend(flag.and_then(Arg::get_long).map(|it| format!("`--{it}`")));
            }
            writeln!(table, "| {} | {default} | {meaning} |", cell.join(", ")).unwrap();
        }
        let section = text.find(&format!("# {heading}\n")).expect(heading);
        let start = section + text[section..].find("\n|").expect(heading) + 1;
        let end = start + text[start..].find("\n\n").expect(heading) + 1;
        text.replace_range(start..end, &table);
    }
    text
}

#[test]
fn the_reference_is_current() {
    let root = root();
    let settings = std::fs::read_to_string(page("configuration.md")).unwrap();
    let pages = [
        ("commands.md", commands(&root)),
        ("configuration.md", configuration(&root, settings)),
    ];
    for (name, text) in pages {
        if std::env::var_os("PINTLE_WRITE_DOCS").is_some() {
            std::fs::write(page(name), &text).unwrap();
        }
        assert!(
            std::fs::read_to_string(page(name)).is_ok_and(|it| it == text),
            "docs/{name} is stale: run `PINTLE_WRITE_DOCS=1 cargo xtask test -p pintle the_reference`"
        );
    }
}
