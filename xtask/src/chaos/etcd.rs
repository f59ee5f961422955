//! An external etcd of one member. tests/cluster/etcd_faults.rs has the faults of its own members.

use std::fs;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use anyhow::Result;
use pintle_lab::{Api, Lan, Machine, Nic, Wait};

use crate::command::quiet;

pub(crate) const NAME: &str = "etcd";
const HOST: u8 = 20;
const ADDRESS: (Ipv4Addr, u16) = (Ipv4Addr::new(198, 18, 0, HOST), 2379);

pub(crate) struct Etcd {
    machine: Machine,
    program: PathBuf,
    /// It ends with its machine.
    process: Child,
}

impl Etcd {
    pub(crate) fn start(lan: &Lan, program: &Path) -> Result<Self> {
        let machine = Machine::on(lan, NAME, [Nic::new(0, HOST)])?;
        Ok(Self {
            process: launch(&machine, program)?,
            program: program.to_owned(),
            machine,
        })
    }

    /// The servers' setting.
    pub(crate) fn config() -> String {
        format!("datastore: {}", url("etcd"))
    }

    /// Copies its files at one instant.
    pub(crate) fn save(&self) -> Result<()> {
        self.machine.pause(true)?;
        let mut copy = Command::new("cp");
        quiet(
            copy.args(["-aT", "data", "saved"])
                .current_dir(self.machine.dir()),
        )?;
        self.machine.pause(false)
    }

    /// Goes back to the last [`Self::save`].
    pub(crate) fn restore(&mut self) -> Result<()> {
        self.process.kill()?;
        self.process.wait()?;
        let [data, saved] = ["data", "saved"].map(|name| self.machine.dir().join(name));
        fs::remove_dir_all(&data)?;
        fs::rename(saved, data)?;
        self.process = launch(&self.machine, &self.program)?;
        Ok(())
    }
}

fn url(scheme: &str) -> String {
    format!("{scheme}://{}:{}", ADDRESS.0, ADDRESS.1)
}

fn launch(machine: &Machine, program: &Path) -> Result<Child> {
    let mut command = machine.command(program);
    command.arg("--data-dir").arg(machine.dir().join("data"));
    for flag in ["--listen-client-urls", "--advertise-client-urls"] {
        command.args([flag, &url("http")]);
    }
    let process = command.stderr(Stdio::null()).spawn()?;
    let health = || Api::plain(ADDRESS).within(machine.netns()).text("/health");
    Wait::default().retry("etcd", health)?;
    Ok(process)
}
