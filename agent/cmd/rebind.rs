//! The commands that restart a server which listens on loopback, so that other machines can join it.

use std::fs;
use std::path::{Path, PathBuf};

use pintle_util::terminal::quote;

use crate::flags::{DATA_DIR, RUN_DIR};
use crate::{node, units};

/// How the running server was started.
enum Starter {
    /// By `pintle.service`.
    Unit,
    /// By another service, which would start the server again with the old flags.
    Service,
    /// By a command in the foreground or with `--detach`.
    Command(Invocation),
}

struct Invocation {
    pid: i32,
    /// The arguments after the program's name.
    arguments: Vec<String>,
    /// The working directory, if it is not the reader's.
    directory: Option<PathBuf>,
    data_dir: PathBuf,
}

/// What the reader's shell needs to run this binary as root.
struct Shell {
    /// `sudo ` or nothing.
    sudo: &'static str,
    program: String,
}

/// The advice for the server in `run_dir`. It ends with the commands, each on an indented line, if they are known.
pub(crate) fn advice(run_dir: &Path) -> String {
    let address = pintle_datapath::links::routed(None).map(|address| address.to_string());
    let commands = address
        .as_deref()
        .and_then(|address| commands(&Starter::of(run_dir)?, &Shell::current()?, run_dir, address));
    match commands {
        Some(commands) => format!(
            "Restart it on this machine's address, and then create another token. Its pods keep running:\n  {}",
            commands.join("\n  ")
        ),
        None => format!(
            "Add `--bind {}` to the command that starts it, restart it, and then create another token. Its pods keep running.",
            address.as_deref().unwrap_or("ADDRESS")
        ),
    }
}

impl Starter {
    fn of(run_dir: &Path) -> Option<Self> {
        let holder = node::holder(run_dir)?;
        let process = PathBuf::from(format!("/proc/{}", holder.pid));
        let list = |file| -> Option<Vec<String>> {
            let bytes = fs::read(process.join(file)).ok()?;
            let text = String::from_utf8_lossy(&bytes);
            Some(text.split_terminator('\0').map(str::to_owned).collect())
        };
        let environment = list("environ")?;
        let variable = |name: &str| {
            let mut entries = environment.iter();
            entries.find_map(|entry| Some(entry.strip_prefix(name)?.strip_prefix('=')?.to_owned()))
        };
        if units::is_service_with(holder.pid.as_raw().cast_unsigned(), variable) {
            let is_unit = units::of_process(&process).as_deref() == Some(units::SERVER)
                && run_dir == Path::new(RUN_DIR)
                && holder.data_dir == Path::new(DATA_DIR);
            return Some(if is_unit { Self::Unit } else { Self::Service });
        }
        let directory = fs::read_link(process.join("cwd")).ok()?;
        let is_readers = node::is_same(&directory, Path::new("."));
        Some(Self::Command(Invocation {
            pid: holder.pid.as_raw(),
            arguments: list("cmdline")?.into_iter().skip(1).collect(),
            directory: (!is_readers).then_some(directory),
            data_dir: holder.data_dir,
        }))
    }
}

impl Shell {
    fn current() -> Option<Self> {
        let binary = std::env::current_exe().ok()?;
        let is_sudo = std::env::var_os("SUDO_USER").is_some();
        let path = std::env::var_os("PATH")?;
        let mut candidates = std::env::split_paths(&path).map(|dir| dir.join("pintle"));
        let found = candidates.find(|candidate| candidate.is_file());
        let program = match found {
            Some(found) if node::is_same(&found, &binary) => "pintle".into(),
            _ => quote(binary.to_str()?)?,
        };
        Some(Self {
            sudo: if is_sudo { "sudo " } else { "" },
            program: program.into_owned(),
        })
    }
}

/// `None` if no command can restart the server.
fn commands(
    starter: &Starter,
    shell: &Shell,
    run_dir: &Path,
    address: &str,
) -> Option<Vec<String>> {
    let Shell { sudo, program } = shell;
    let invocation = match starter {
        Starter::Unit => {
            return Some(vec![format!(
                "{sudo}{program} up --systemd --bind {address}"
            )]);
        }
        Starter::Service => return None,
        Starter::Command(invocation) => invocation,
    };
    let run_dir = std::path::absolute(run_dir).ok()?;
    let mut words = without_replaced_flags(&invocation.arguments);
    let has_flags = words.len() > 1;
    for (flag, dir, default) in [
        ("--data-dir", &invocation.data_dir, DATA_DIR),
        ("--run-dir", &run_dir, RUN_DIR),
    ] {
        if dir != Path::new(default) {
            words.extend([flag, dir.to_str()?]);
        }
    }
    words.extend(["--detach", "--bind", address]);
    let words = words.into_iter().map(quote).collect::<Option<Vec<_>>>()?;
    let mut start = format!("{sudo}{program} {}", words.join(" "));
    // A flag may name a file by a relative path.
    if let Some(directory) = invocation.directory.as_ref().filter(|_| has_flags) {
        start = format!("(cd {} && {start})", quote(directory.to_str()?)?);
    }
    let lock = run_dir.join(node::LOCK);
    // The server holds the lock until it has exited.
    let stop = format!(
        "{sudo}kill {} && {sudo}flock {} true",
        invocation.pid,
        quote(lock.to_str()?)?
    );
    Some(vec![stop, start])
}

fn without_replaced_flags(arguments: &[String]) -> Vec<&str> {
    const REPLACED: [&str; 3] = ["--bind", "--data-dir", "--run-dir"];
    let (mut kept, mut arguments) = (Vec::new(), arguments.iter());
    while let Some(argument) = arguments.next() {
        match argument.split_once('=') {
            Some((flag, _value)) if REPLACED.contains(&flag) => {}
            None if REPLACED.contains(&argument.as_str()) => _ = arguments.next(),
            _ => kept.push(argument.as_str()),
        }
    }
    kept
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_server_restarts_the_way_that_it_was_started() {
        let command = |line: &str, data_dir: &str| {
            Starter::Command(Invocation {
                pid: 7,
                arguments: line.split(' ').map(str::to_owned).collect(),
                directory: Some("/home/a b".into()),
                data_dir: data_dir.into(),
            })
        };
        let printed = |starter: &Starter, sudo, run_dir: &str| {
            let program = "pintle".to_owned();
            let shell = Shell { sudo, program };
            commands(starter, &shell, Path::new(run_dir), "192.0.2.1").map(|lines| lines.join("\n"))
        };
        assert_eq!(
            printed(&Starter::Unit, "", RUN_DIR).unwrap(),
            "pintle up --systemd --bind 192.0.2.1"
        );
        assert_eq!(printed(&Starter::Service, "", RUN_DIR), None);
        assert_eq!(
            printed(&command("up --bind=127.0.0.1", DATA_DIR), "sudo ", RUN_DIR).unwrap(),
            "sudo kill 7 && sudo flock /run/pintle/pintle.lock true\n\
             sudo pintle up --detach --bind 192.0.2.1"
        );
        let own = command("--data-dir d up --bind 127.0.0.1 --config c.yaml", "/d");
        assert_eq!(
            printed(&own, "", "/r").unwrap(),
            "kill 7 && flock /r/pintle.lock true\n\
             (cd '/home/a b' && pintle up --config c.yaml --data-dir /d --run-dir /r --detach --bind 192.0.2.1)"
        );
    }
}
