//! Runs a program's `run.sh` on the first node of its cluster, and checks the verdicts of `pintle why` meanwhile.

use std::ffi::{OsStr, OsString};
use std::fs::{self, File};
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use pintle_lab::verdicts::{Alarms, false_alarms};
use pintle_lab::{Cluster, Wait};

use super::Program;

/// The longest round of `pintle why` on a program's healthy workloads, and the default pause between two.
const WHY_BUDGET: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

pub(super) struct Script<'a> {
    program: &'a Program,
    cluster: &'a Cluster,
    /// Bash on the first node, with the script's environment.
    bash: Command,
    pub(super) why_interval: Duration,
}

impl<'a> Script<'a> {
    /// `tools` come first on its `PATH`.
    pub(super) fn new(program: &'a Program, cluster: &'a Cluster, tools: &[&Path]) -> Result<Self> {
        let server = cluster.nodes.first().context("the cluster has no nodes")?;
        let home = server.machine.dir().join("home");
        fs::create_dir(&home)?;
        let mut path = std::env::join_paths(tools)?;
        path.push(":/usr/sbin:/usr/bin:/sbin:/bin");
        let mut bash = server.machine.command("bash");
        // The caller's proxies, credentials and tool settings must not reach the programs.
        bash.current_dir(&home)
            .env_clear()
            .env("PATH", path)
            .env("HOME", &home)
            .env("KUBECONFIG", server.instance().kubeconfig())
            .env("SOURCE", &program.source)
            .env("PREFIX", &program.prefix);
        Ok(Self {
            program,
            cluster,
            bash,
            why_interval: WHY_BUDGET,
        })
    }

    /// Sets a variable of its environment.
    pub(super) fn set(&mut self, name: &str, value: impl AsRef<OsStr>) {
        self.bash.env(name, value);
    }

    /// Runs it to its end and prints its results. `serve` is called again and again, also while a failed cluster is kept.
    pub(super) fn run(
        mut self,
        timeout: Duration,
        is_kept: bool,
        mut serve: impl FnMut() -> Result<()>,
    ) -> Result<()> {
        let logs = &self.program.logs;
        fs::create_dir_all(logs)?;
        let enter = shell_line(&self.bash);
        let result = self.supervise(timeout, &mut serve);
        self.cluster.save_logs(logs)?;
        for line in BufReader::new(File::open(logs.join("run.log"))?).split(b'\n') {
            if let Some(text) = String::from_utf8_lossy(&line?).strip_prefix("result: ") {
                println!("{}: {text}", self.program.name);
            }
        }
        if let Some(error) = result.as_ref().err().filter(|_| is_kept) {
            let file = logs.join("enter");
            fs::write(&file, enter)?;
            println!(
                "programs: {error:#}; for a shell, run `sh {}`; to end the cluster, delete that file",
                file.display()
            );
            while file.exists() {
                serve()?;
                std::thread::sleep(POLL_INTERVAL);
            }
        }
        result
    }

    fn supervise(
        &mut self,
        timeout: Duration,
        serve: &mut dyn FnMut() -> Result<()>,
    ) -> Result<()> {
        let log = File::create(self.program.logs.join("run.log"))?;
        let mut script = self
            .bash
            .arg(self.program.source.join("run.sh"))
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log)
            .spawn()?;
        let server = &self.cluster.nodes[0];
        let (mut alarms, mut asked) = (Alarms::default(), Instant::now());
        let wait = Wait::up_to(timeout).every(POLL_INTERVAL);
        let status = wait.retry("run.sh to exit", || {
            if let Err(error) = serve() {
                return Ok(Err(error));
            }
            // Most programs remove their workloads before they end. A program may also stop the API.
            if asked.elapsed() >= self.why_interval {
                let round = false_alarms(server, &server.binary, WHY_BUDGET).unwrap_or_default();
                alarms.checked += round.checked;
                alarms.found.extend(round.found);
                asked = Instant::now();
            }
            script.try_wait()?.map(Ok).context("it is still running")
        })??;
        ensure!(status.success(), "run.sh ended with {status}");
        let Alarms { checked, found } = alarms;
        println!("programs: pintle why gave {checked} verdicts on healthy workloads");
        ensure!(
            found.is_empty(),
            "pintle why calls healthy workloads broken: {found:#?}"
        );
        Ok(())
    }
}

/// A shell script that runs the command with only its own variables, and passes on its arguments.
fn shell_line(command: &Command) -> String {
    let quote = |word: &OsStr| format!("'{}'", word.to_string_lossy().replace('\'', r"'\''"));
    let variables = command.get_envs().map(|(name, value)| {
        let parts: [&OsStr; 3] = [name, "=".as_ref(), value.unwrap_or_default()];
        quote(&parts.into_iter().collect::<OsString>())
    });
    let words = std::iter::once(command.get_program()).chain(command.get_args());
    let words: Vec<_> = variables.chain(words.map(quote)).collect();
    let dir = command.get_current_dir().unwrap_or(Path::new("."));
    format!(
        "cd {} && exec env -i {} \"$@\"\n",
        quote(dir.as_os_str()),
        words.join(" ")
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::output;

    #[test]
    fn the_shell_line_keeps_quotes_and_variables() {
        let mut command = Command::new("/bin/sh");
        command.args(["-c", r#"echo "$PWD $A $0 ${HOME-unset}""#]);
        command.current_dir("/").env("A", "it's $a");
        let line = shell_line(&command);
        let printed = output(Command::new("sh").args(["-c", &line, "sh", "one two"]));
        assert_eq!(printed.unwrap(), "/ it's $a one two unset\n");
    }
}
