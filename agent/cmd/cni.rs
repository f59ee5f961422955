//! `pintle cni`: Pintle as a CNI plugin, for containers of other runtimes.
//!
//! The running instance does the work, since it owns leases and data path; this process only asks
//! it ([`containers`](crate::containers)). Containers can go without it: then nobody leases addresses,
//! which is made sure of by the lock on its run directory, and what they had is removed from here.

use std::ffi::OsStr;
use std::fs::File;
use std::io::{Read, Write};
use std::net::Ipv4Addr;
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use clap::{Args, Subcommand};
use pintle_datapath::cni::{PluginError, Version, code};
use pintle_datapath::cni_plugin::{Operation, Refusal, Request, added, versions};
use pintle_datapath::network::{Attachment, Connection, Release, has_leases, release_containers};
use pintle_proto::cni;
use pintle_proto::cni::container_network_client::ContainerNetworkClient;
use pintle_util::atomic::{self, Durability};
use pintle_util::error::chain;
use serde_json::{Value, json};
use tonic::transport::Channel;
use tonic::{Code, Status};

use crate::config::instance_id;
use crate::flags::Instance;
use crate::node::{RunDir, StartError};
use crate::{admin, command_runtime, need_root};

/// Where container runtimes look for plugins and networks.
#[derive(Clone, Debug, Args)]
pub(crate) struct CniPlaces {
    /// CNI plugin directory
    #[arg(long, value_name = "DIR", default_value = "/opt/cni/bin")]
    pub(crate) bin_dir: PathBuf,
    /// CNI network configuration directory
    #[arg(long, value_name = "DIR", default_value = "/etc/cni/net.d")]
    pub(crate) conf_dir: PathBuf,
}

#[derive(Debug, Subcommand)]
pub(crate) enum CniCommand {
    /// Install the plugin and the network configuration `pintle`
    ///
    /// The plugin is a link to this binary. You can edit the configuration, for example to chain
    /// `portmap` after `pintle-cni` for host ports. --run-dir and --data-dir select another
    /// instance. Example:
    ///
    ///   podman run --network pintle ...
    #[command(verbatim_doc_comment)]
    Install(CniPlaces),
    /// Remove the plugin and its configuration; running containers stay connected
    Uninstall(CniPlaces),
}

/// Name of the plugin, which networks give as their type.
const PLUGIN: &str = "pintle-cni";
/// The network that is installed. Runtimes that have one network take the first by name.
const NETWORK: &str = "10-pintle.conflist";
/// Most of a configuration that is read.
const INPUT_LIMIT: u64 = 16 << 20;
/// How long an instance may take to start and to answer.
const PATIENCE: Duration = Duration::from_secs(30);

/// Whether a process of that name is to be the plugin.
pub(crate) fn is_plugin(name: &OsStr) -> bool {
    Path::new(name).file_name() == Some(OsStr::new(PLUGIN))
}

/// Whether a runtime has called this process.
pub(crate) fn is_called() -> bool {
    std::env::var_os("CNI_COMMAND").is_some()
}

/// Does what a runtime asks, and answers as the specification says.
pub(crate) fn plugin() -> ExitCode {
    let answered = match answer() {
        Ok(None) => return ExitCode::SUCCESS,
        Ok(Some(answer)) => writeln!(std::io::stdout(), "{answer:#}").map(|()| ExitCode::SUCCESS),
        Err(refusal) => {
            let document = refusal.error.to_json(&refusal.version);
            writeln!(std::io::stdout(), "{document:#}").map(|()| ExitCode::FAILURE)
        }
    };
    answered.unwrap_or(ExitCode::FAILURE)
}

fn answer() -> Result<Option<Value>, Box<Refusal>> {
    let mut input = Vec::new();
    let read = std::io::stdin().take(INPUT_LIMIT).read_to_end(&mut input);
    if let Err(error) = read {
        let refusal = PluginError::new(code::IO, "failed to read the network configuration");
        return Err(Box::new(Refusal {
            version: String::new(),
            error: refusal.with(error.to_string()),
        }));
    }
    let request = Request::read(|name| std::env::var(name).ok(), &input)?;
    let version = request.version;
    perform(request).map_err(|error| {
        Box::new(Refusal {
            version: version.to_string(),
            error,
        })
    })
}

fn perform(request: Request) -> Result<Option<Value>, PluginError> {
    if let Operation::Version { asked } = &request.operation {
        return Ok(Some(versions(asked)));
    }
    let place = Place {
        run_dir: request
            .run_dir
            .unwrap_or_else(|| crate::flags::RUN_DIR.into()),
        data_dir: request
            .data_dir
            .unwrap_or_else(|| crate::flags::DATA_DIR.into()),
    };
    let runtime = command_runtime().map_err(|error| own(&error))?;
    runtime.block_on(async {
        let work = Box::pin(place.perform(request.version, request.operation));
        tokio::time::timeout(PATIENCE, work)
            .await
            .map_err(|_late| {
                let said = format!(
                    "the instance at {} is not responding",
                    place.run_dir.display()
                );
                PluginError::new(code::TRY_AGAIN, said)
            })?
    })
}

/// Where an instance of Pintle is.
struct Place {
    run_dir: PathBuf,
    data_dir: PathBuf,
}

enum Reached {
    Instance(ContainerNetworkClient<Channel>),
    /// No instance runs, and none starts while this is held.
    Nobody(Option<RunDir>),
}

impl Place {
    async fn perform(
        &self,
        version: Version,
        operation: Operation,
    ) -> Result<Option<Value>, PluginError> {
        match operation {
            Operation::Add {
                attachment,
                netns,
                previous,
                dns,
                bandwidth,
            } => {
                let namespace = Namespace::open(&netns)?;
                let request = cni::AttachRequest {
                    attachment: Some(message(attachment.clone())),
                    netns: namespace.path(),
                    ingress_rate: bandwidth.ingress.unwrap_or_default(),
                    egress_rate: bandwidth.egress.unwrap_or_default(),
                };
                let connected = self.instance().await?.attach(request).await;
                let connection =
                    connection(&connected.map_err(|status| refused(&status))?.into_inner())?;
                let netns = netns.display().to_string();
                let result = added(version, &attachment, &netns, &connection, previous, dns);
                Ok(Some(result))
            }
            Operation::Del { attachment } => {
                self.release(Release::One(attachment)).await?;
                Ok(None)
            }
            Operation::Gc { network, valid } => {
                self.release(Release::Others { network, valid }).await?;
                Ok(None)
            }
            Operation::Check {
                attachment,
                netns,
                addresses,
            } => {
                let namespace = Namespace::open(&netns)?;
                let request = cni::CheckRequest {
                    attachment: Some(message(attachment)),
                    netns: namespace.path(),
                    addresses: addresses.iter().map(ToString::to_string).collect(),
                };
                let checked = self.instance().await?.check(request).await;
                checked.map_err(|status| refused(&status))?;
                Ok(None)
            }
            Operation::Status => {
                let unavailable = |error: PluginError| PluginError {
                    code: code::NOT_AVAILABLE,
                    ..error
                };
                let mut instance = self.instance().await.map_err(unavailable)?;
                let ready = instance.ready(cni::ReadyRequest {}).await;
                ready.map_err(|status| unavailable(refused(&status)))?;
                Ok(None)
            }
            Operation::Version { asked } => Ok(Some(versions(&asked))),
        }
    }

    fn state_dir(&self) -> PathBuf {
        self.data_dir.join("agent/ipam")
    }

    /// The instance that runs, or the right to do without one. Waits for one that is starting.
    async fn reach(&self) -> Result<Reached, PluginError> {
        loop {
            let channel = admin::channel(&self.run_dir).await;
            if let Some(channel) = channel.map_err(|error| own(&error))? {
                return Ok(Reached::Instance(ContainerNetworkClient::new(channel)));
            }
            if !has_leases(&self.state_dir()) {
                return Ok(Reached::Nobody(None));
            }
            match RunDir::take(&self.run_dir).await {
                Ok(lock) => return Ok(Reached::Nobody(Some(lock))),
                Err(error) => match error.downcast_ref() {
                    Some(StartError::RunDirInUse(_)) => {}
                    _ => return Err(own(&error)),
                },
            }
        }
    }

    async fn instance(&self) -> Result<ContainerNetworkClient<Channel>, PluginError> {
        match self.reach().await? {
            Reached::Instance(client) => Ok(client),
            Reached::Nobody(_) => {
                let run_dir = self.run_dir.display();
                let said = format!("no Pintle instance is running at {run_dir}");
                Err(PluginError::new(code::TRY_AGAIN, said).with("start one with `pintle up`"))
            }
        }
    }

    /// Containers can go whether an instance runs or not.
    async fn release(&self, which: Release) -> Result<(), PluginError> {
        let mut instance = match self.reach().await? {
            Reached::Instance(instance) => instance,
            Reached::Nobody(lock) => {
                let id = instance_id(&self.run_dir);
                let released = release_containers(&id, &self.state_dir(), which).await;
                drop(lock);
                return released.map_err(|error| PluginError::new(code::OWN, chain(&error)));
            }
        };
        let released = match which {
            Release::One(attachment) => {
                let attachment = Some(message(attachment));
                let request = cni::DetachRequest { attachment };
                instance.detach(request).await.map(drop)
            }
            Release::Others { network, valid } => {
                let valid = valid.into_iter().map(message).collect();
                let request = cni::RetainRequest { network, valid };
                instance.retain(request).await.map(drop)
            }
        };
        released.map_err(|status| refused(&status))
    }
}

/// A container's network namespace, which the instance reaches through this process: wherever the
/// runtime has it mounted, and only as long as somebody waits for the answer.
struct Namespace(File);

impl Namespace {
    fn open(path: &Path) -> Result<Self, PluginError> {
        File::open(path).map(Self).map_err(|error| {
            let said = format!("failed to open CNI_NETNS {}", path.display());
            PluginError::new(code::UNKNOWN_CONTAINER, said).with(error.to_string())
        })
    }

    fn path(&self) -> String {
        format!("/proc/{}/fd/{}", std::process::id(), self.0.as_raw_fd())
    }
}

fn message(attachment: Attachment) -> cni::Attachment {
    cni::Attachment {
        network: attachment.network,
        container_id: attachment.container,
        interface: attachment.interface,
    }
}

fn connection(response: &cni::AttachResponse) -> Result<Connection, PluginError> {
    let read = || {
        Some(Connection {
            address: response.address.parse().ok()?,
            gateway: response.gateway.parse().ok()?,
            ipv6: match response.address_6.as_str() {
                "" => None,
                address => Some((address.parse().ok()?, response.gateway_6.parse().ok()?)),
            },
            mtu: response.mtu,
            hardware: response.hardware.as_ref().try_into().ok()?,
            host_interface: response.host_interface.clone(),
            host_hardware: response.host_hardware.as_ref().try_into().ok()?,
            routes: response
                .routes
                .iter()
                .map(|route| route.parse().ok())
                .collect::<Option<_>>()?,
            resolver: response.resolver.parse::<Ipv4Addr>().ok(),
        })
    };
    read().ok_or_else(|| {
        PluginError::new(
            code::OWN,
            "the instance runs a different version; check that `pintle-cni` links to its binary",
        )
    })
}

fn own(error: &anyhow::Error) -> PluginError {
    PluginError::new(code::OWN, format!("{error:#}"))
}

fn refused(status: &Status) -> PluginError {
    let code = match status.code() {
        Code::Unavailable | Code::ResourceExhausted | Code::Cancelled => code::TRY_AGAIN,
        Code::InvalidArgument => code::INVALID_ENVIRONMENT,
        Code::NotFound => code::UNKNOWN_CONTAINER,
        Code::Aborted => code::DIFFERS,
        _ => code::OWN,
    };
    PluginError::new(code, status.message())
}

/// `pintle cni install` and `uninstall`.
pub(crate) fn run(instance: &Instance, command: Option<CniCommand>) -> Result<()> {
    match command {
        None => bail!(
            "this CNI plugin is invoked by container runtimes; install it with `pintle cni install`, or see `pintle cni --help`"
        ),
        Some(CniCommand::Install(places)) => {
            need_root("cni install", "it installs a CNI plugin")?;
            install(instance, &places)
        }
        Some(CniCommand::Uninstall(places)) => {
            need_root("cni uninstall", "it removes a CNI plugin")?;
            uninstall(&places)
        }
    }
}

fn network(instance: &Instance) -> Result<String> {
    let document = json!({
        "cniVersion": "1.0.0",
        // Runtimes that know this key take the newest that they speak.
        "cniVersions": ["0.3.1", "0.4.0", "1.0.0", "1.1.0"],
        "name": "pintle",
        "plugins": [{
            "type": PLUGIN,
            "capabilities": {"bandwidth": true},
            "runDir": std::path::absolute(&instance.run_dir)?,
            "dataDir": std::path::absolute(&instance.data_dir)?,
        }],
    });
    Ok(format!("{document:#}\n"))
}

fn install(instance: &Instance, places: &CniPlaces) -> Result<()> {
    let network = network(instance)?;
    let file = places.conf_dir.join(NETWORK);
    match std::fs::read_to_string(&file) {
        Ok(there) => ensure!(
            there == network,
            "{} already exists with different content; edit it, or remove it first",
            file.display()
        ),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => {}
        Err(error) => {
            return Err(error).with_context(|| format!("failed to read {}", file.display()));
        }
    }
    for folder in [&places.bin_dir, &places.conf_dir] {
        std::fs::create_dir_all(folder)
            .with_context(|| format!("failed to create {}", folder.display()))?;
    }
    let program = std::env::current_exe().context("failed to locate the pintle executable")?;
    let plugin = places.bin_dir.join(PLUGIN);
    replace(&plugin, |new| std::os::unix::fs::symlink(&program, new))?;
    replace(&file, |new| std::fs::write(new, &network))?;
    let mut out = std::io::stdout();
    writeln!(out, "{} -> {}", plugin.display(), program.display())?;
    writeln!(out, "{}", file.display())?;
    let others = std::fs::read_dir(&places.conf_dir)?.flatten();
    let names = others.map(|entry| entry.file_name().to_string_lossy().into_owned());
    if let Some(first) = names.filter(|name| name.as_str() < NETWORK).min() {
        writeln!(
            out,
            "note: {first} sorts first in that directory, so containerd and CRI-O use it instead"
        )?;
    }
    Ok(())
}

/// Puts something new in place of what is there, in one step.
fn replace(path: &Path, make: impl FnOnce(&Path) -> std::io::Result<()>) -> Result<()> {
    atomic::replace(path, Durability::Unsynced, make)
        .with_context(|| format!("failed to write {}", path.display()))
}

fn uninstall(places: &CniPlaces) -> Result<()> {
    for path in [places.conf_dir.join(NETWORK), places.bin_dir.join(PLUGIN)] {
        match std::fs::remove_file(&path) {
            Ok(()) => writeln!(std::io::stdout(), "removed {}", path.display())?,
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => {}
            Err(error) => {
                return Err(error).with_context(|| format!("failed to remove {}", path.display()));
            }
        }
    }
    Ok(())
}
