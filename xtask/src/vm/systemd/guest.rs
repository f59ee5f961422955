//! The emulated server: its devices, its power, and a shell that works without the network.

use std::fs::File;
use std::io::{BufRead, BufReader, Write};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use pintle_lab::{Lan, Wait};
use serde_json::{Value, json};

use super::image::Disks;
use super::schedule::{Outage, Resource};
use super::site::Process;
use crate::vm::console::{self, Report};
use crate::vm::qemu;

/// For a boot or a command, on a busy host.
const TIMEOUT: Duration = Duration::from_mins(10);
const SCRIPT_TIMEOUT: Duration = Duration::from_mins(45);
/// On an idle host. A shutdown that waits for one of systemd's timeouts of 90 s exceeds it.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(90);
/// tests/vm/systemd/shell.sh prints this with an exit status when it starts, and after each command.
const PROMPT: &str = "vm-shell: ";

const DEVICES: [&str; 7] = [
    "virtio-blk-pci,drive=root",
    "virtio-scsi-pci",
    "virtio-serial-pci,max_ports=2",
    "virtconsole,chardev=journal",
    "virtserialport,chardev=control,name=control",
    "ipmi-bmc-sim,id=bmc",
    "isa-ipmi-kcs,bmc=bmc",
];

/// One process of QEMU, which lasts for one boot.
struct Boot {
    qemu: Process,
    lines: Receiver<String>,
    monitor: BufReader<UnixStream>,
}

/// What differs between guests.
pub(super) struct Hardware {
    pub(super) disks: Disks,
    pub(super) cpus: u8,
    /// The port of its card, which the caller has added to the LAN.
    pub(super) tap: String,
    pub(super) mac: String,
}

pub(super) struct Guest {
    pub(super) hardware: Hardware,
    workspace: PathBuf,
    lan: Lan,
    logs: PathBuf,
    parameters: &'static str,
    is_kept: bool,
    /// Not among the logs, because the paths of Unix sockets are limited.
    sockets: tempfile::TempDir,
    boot: Option<Boot>,
}

impl Guest {
    pub(super) fn new(
        workspace: &Path,
        lan: &Lan,
        hardware: Hardware,
        logs: &Path,
        parameters: &'static str,
        is_kept: bool,
    ) -> Result<Self> {
        let sockets = tempfile::tempdir()?;
        if is_kept {
            println!(
                "vm: for a shell, run: socat -,rawer,escape=29 UNIX:{}/shell",
                sockets.path().display()
            );
        }
        Ok(Self {
            hardware,
            workspace: workspace.to_owned(),
            lan: lan.clone(),
            logs: logs.to_owned(),
            parameters,
            is_kept,
            sockets,
            boot: None,
        })
    }

    /// Powers the machine on without the hardware of these resources, and waits for its shell.
    pub(super) fn boot(&mut self, missing: &[Resource]) -> Result<()> {
        let mut command = self.command()?;
        if missing.contains(&Resource::Clock) {
            command.args(["-rtc", "base=2001-01-01"]);
        }
        command.stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut qemu = Process::spawn(&self.lan, &mut command)?;
        let lines = console::lines(&mut qemu.0)?;
        let socket = self.sockets.path().join("monitor");
        let monitor =
            Wait::default().retry("QEMU's monitor", || Ok(UnixStream::connect(&socket)?))?;
        monitor.set_read_timeout(Some(TIMEOUT))?;
        self.boot = Some(Boot {
            qemu,
            lines,
            monitor: BufReader::new(monitor),
        });
        self.monitor("qmp_capabilities", &json!({}))?;
        if self.hardware.disks.data.is_some() && !missing.contains(&Resource::Disk) {
            self.insert_disk()?;
        }
        self.set_carrier(!missing.contains(&Resource::Carrier))?;
        self.monitor("cont", &json!({}))?;
        self.read(TIMEOUT, |_| ())
            .map(drop)
            .context("failed to boot")
    }

    fn command(&self) -> Result<Command> {
        let Hardware {
            disks,
            cpus,
            tap,
            mac,
        } = &self.hardware;
        let shell = if self.is_kept {
            "systemd.debug_shell=ttyS1"
        } else {
            ""
        };
        // The self-tests of ciphers, the zeroing of pages and the other security modules are slow to emulate.
        let parameters = format!(
            "root=/dev/vda ro cryptomgr.notests init_on_alloc=0 lsm=apparmor {} {shell}",
            self.parameters
        );
        let mut qemu = qemu::machine(&self.workspace, &disks.kernel, &parameters)?;
        qemu.args(["-smp", &cpus.to_string()]);
        // Huge pages speed up QEMU's lookup of translated code.
        qemu.env("GLIBC_TUNABLES", "glibc.malloc.hugetlb=1");
        // This chipset has no watchdog, so /dev/watchdog is the BMC's.
        qemu.args(["-machine", "pc", "-nodefaults", "-S", "-initrd"])
            .arg(&disks.initramfs);
        let (logs, sockets) = (qemu::escape(&self.logs), qemu::escape(self.sockets.path()));
        for name in ["console", "journal"] {
            qemu.arg("-chardev")
                .arg(format!("file,id={name},append=on,path={logs}/{name}.log"));
        }
        qemu.args(["-chardev", "stdio,id=control", "-serial", "chardev:console"]);
        for (option, name) in [("-qmp", "monitor"), ("-serial", "shell")] {
            qemu.arg(option)
                .arg(format!("unix:{sockets}/{name},server=on,wait=off"));
        }
        qemu.arg("-drive").arg(qemu::drive("root", &disks.root));
        if let Some(data) = &disks.data {
            qemu.arg("-drive").arg(qemu::drive("data", data));
        }
        qemu.arg("-netdev")
            .arg(format!("tap,id=lan,ifname={tap},script=no,downscript=no"));
        // The index names the card eno1.
        qemu.arg("-device").arg(format!(
            "igb,id=nic,netdev=lan,mac={mac},acpi-index=1,romfile="
        ));
        qemu.args(DEVICES.iter().flat_map(|it| ["-device", it]));
        Ok(qemu)
    }

    pub(super) fn insert_disk(&mut self) -> Result<()> {
        self.monitor("device_add", &json!({"driver": "scsi-hd", "drive": "data"}))
    }

    pub(super) fn set_carrier(&mut self, is_up: bool) -> Result<()> {
        self.monitor("set_link", &json!({"name": "lan", "up": is_up}))
    }

    /// Ends the boot. A power cut kills QEMU, and with it the guest's page cache.
    pub(super) fn stop(&mut self, outage: Outage) -> Result<()> {
        if outage == Outage::Reboot {
            self.send("systemctl reboot")?;
            let qemu = &mut self.running()?.qemu.0;
            let wait = Wait::up_to(SHUTDOWN_TIMEOUT).longer_under_load();
            wait.until("the shutdown", || !matches!(qemu.try_wait(), Ok(None)))?;
            // QEMU also exits after a panic, and when the watchdog fires.
            let console = std::fs::read(self.logs.join("console.log"))?;
            let console = String::from_utf8_lossy(&console);
            ensure!(
                console
                    .lines()
                    .rev()
                    .take(3)
                    .any(|it| it.contains("reboot: Restarting system")),
                "the machine was reset before its shutdown ended"
            );
        }
        self.boot = None;
        Ok(())
    }

    /// Runs a line of Bash as root, and returns whether it succeeded, and its output.
    pub(super) fn try_run(&mut self, line: &str) -> Result<(bool, String)> {
        self.send(line)?;
        let mut lines = Vec::new();
        let succeeded = self.read(TIMEOUT, |it| lines.push(it.to_owned()));
        Ok((
            succeeded.with_context(|| format!("failed to run `{line}`"))?,
            lines.join("\n"),
        ))
    }

    /// The same for a line that must succeed.
    pub(super) fn run(&mut self, line: &str) -> Result<String> {
        let (succeeded, output) = self.try_run(line)?;
        ensure!(succeeded, "`{line}` failed: {output}");
        Ok(output)
    }

    /// Calls a function of the part's script, and fails unless all its checks pass.
    pub(super) fn call(&mut self, function: &str) -> Result<Report> {
        self.send(&format!("bash /vm/guest.sh {function}"))?;
        let mut report = Report::default();
        self.read(SCRIPT_TIMEOUT, |line| {
            println!("  {line}");
            report.record(line);
        })?;
        report.verdict()?;
        Ok(report)
    }

    /// After a failure, adds the machine's state to shell.log and, with `--keep`, waits until it is off.
    pub(super) fn examine(&mut self) {
        if let Err(error) = self.try_run("bash /vm/guest.sh describe") {
            println!("vm: {error:#}");
        }
        if let Some(boot) = self.boot.as_mut().filter(|_| self.is_kept) {
            println!("vm: keeping the guest until `poweroff -ff`");
            drop(boot.qemu.0.wait());
        }
    }

    fn running(&mut self) -> Result<&mut Boot> {
        self.boot.as_mut().context("the machine is off")
    }

    fn transcript(&self) -> Result<File> {
        Ok(File::options()
            .create(true)
            .append(true)
            .open(self.logs.join("shell.log"))?)
    }

    fn send(&mut self, line: &str) -> Result<()> {
        writeln!(self.transcript()?, "# {line}")?;
        let input = self.running()?.qemu.0.stdin.as_mut();
        writeln!(input.context("QEMU has no input")?, "{line}").context("QEMU has exited")
    }

    /// Passes on the output up to the next prompt, and returns whether the command succeeded.
    fn read(&mut self, timeout: Duration, mut each: impl FnMut(&str)) -> Result<bool> {
        let deadline = Instant::now() + timeout;
        let mut transcript = self.transcript()?;
        loop {
            let left = deadline.saturating_duration_since(Instant::now());
            let line = match self.running()?.lines.recv_timeout(left) {
                Ok(line) if !left.is_zero() => line,
                Err(RecvTimeoutError::Disconnected) => {
                    // QEMU exits with success when the guest resets.
                    let status = self.running()?.qemu.0.wait()?;
                    ensure!(status.success(), "QEMU itself failed ({status})");
                    bail!("the machine has reset itself")
                }
                _ => bail!("timed out after {timeout:?}"),
            };
            if let Some(status) = line.strip_prefix(PROMPT) {
                return Ok(status == "0");
            }
            if !line.is_empty() {
                writeln!(transcript, "{line}")?;
                each(&line);
            }
        }
    }

    fn monitor(&mut self, command: &str, arguments: &Value) -> Result<()> {
        let monitor = &mut self.running()?.monitor;
        let request = json!({"execute": command, "arguments": arguments});
        writeln!(monitor.get_mut(), "{request}")?;
        for line in monitor.lines() {
            let message: Value = serde_json::from_str(&line?)?;
            ensure!(
                message["error"].is_null(),
                "QEMU refused {request}: {message}"
            );
            if !message["return"].is_null() {
                return Ok(());
            }
        }
        bail!("QEMU exited before {request}")
    }
}
