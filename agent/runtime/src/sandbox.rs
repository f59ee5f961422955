//! One sandbox as the agent holds it: its files, its link and its last state.

use std::collections::{BTreeMap, HashMap};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fs, io};

use parking_lot::Mutex;
use pintle_shim::protocol::{
    Answer, Call, CallError, Event, Exit, Message, SANDBOX_FILE, STATE_FILE,
    Sandbox as SandboxFile, SandboxState as ShimState,
};
use pintle_shim::spec::{Owner, SandboxSpec};
use tokio::sync::oneshot;

use super::cgroup::CgroupTree;
use super::files::{directory, read_json, write_json};
use super::link::{Link, Reply};
use super::record::Record;
use super::types::{ContainerState, ContainerStatus, RuntimeError, Sandbox, SandboxState};

/// A sandbox with or without a living shim.
#[derive(Debug)]
pub(super) struct Handle {
    pub(super) dir: PathBuf,
    pub(super) spec: SandboxSpec,
    pub(super) cgroup: PathBuf,
    pub(super) link: Option<Arc<Link>>,
    pub(super) state: Mutex<State>,
}

#[derive(Debug, Default)]
pub(super) struct State {
    pub(super) shim: ShimState,
    /// The containers of `Runtime::create_container`. Once one has started, `shim` has its status.
    pub(super) records: BTreeMap<String, Record>,
    pub(super) alive: bool,
    /// Its end has been asked for, so it is no news.
    pub(super) ending: bool,
    pub(super) execs: HashMap<String, oneshot::Sender<Exit>>,
}

/// The content of a sandbox's file.
#[derive(Debug, Clone, serde::Deserialize)]
pub(super) struct Orders {
    pub(super) spec: SandboxSpec,
    pub(super) cgroup: PathBuf,
}

impl State {
    pub(super) fn container_ids(&self) -> impl Iterator<Item = &String> {
        let unstarted = self
            .records
            .keys()
            .filter(|id| self.unstarted(id).is_some());
        self.shim.containers.keys().chain(unstarted)
    }

    /// The record of a container that the shim has not started.
    pub(super) fn unstarted(&self, id: &str) -> Option<&Record> {
        let record = self.records.get(id);
        record.filter(|_| !self.shim.containers.contains_key(id))
    }

    pub(super) fn container(&self, id: &str) -> Option<ContainerState> {
        let started = self.shim.containers.get(id).map(container_state);
        match self.records.get(id) {
            Some(record) => Some(record.state(started)),
            None => started,
        }
    }
}

/// The exit of a container whose shim died: nobody saw it.
fn lost(finished_at: i64) -> Exit {
    Exit {
        code: 137,
        signal: Some(libc::SIGKILL),
        oom_killed: false,
        finished_at,
    }
}

impl Handle {
    pub(super) fn new(
        dir: PathBuf,
        orders: Orders,
        records: BTreeMap<String, Record>,
        link: Option<Arc<Link>>,
    ) -> Self {
        Self {
            dir,
            spec: orders.spec,
            cgroup: orders.cgroup,
            link,
            state: Mutex::new(State {
                records,
                ..State::default()
            }),
        }
    }

    pub(super) fn shim_gone(&self, now: i64) {
        let mut state = self.state.lock();
        state.alive = false;
        state.execs.clear();
        let mut changed = false;
        for container in state.shim.containers.values_mut() {
            changed |= container.exit.is_none();
            container.exit.get_or_insert_with(|| lost(now));
        }
        if changed && let Err(error) = self.save_state(&state) {
            tracing::warn!(sandbox = self.spec.id, %error, "failed to record lost containers");
        }
    }

    /// Replaces the state that a dead shim left, so that the next agent reads the same.
    pub(super) fn save_state(&self, state: &State) -> Result<(), RuntimeError> {
        write_json(&self.dir.join(STATE_FILE), &state.shim)
    }

    pub(super) fn revision(&self) -> u32 {
        self.state.lock().shim.revision.unwrap_or_default()
    }

    pub(super) fn container_cgroup(&self, id: &str) -> Result<PathBuf, RuntimeError> {
        check_name("container id", id)?;
        Ok(self.cgroup.join(id))
    }

    /// The shim would answer that it does not know a container that was never started.
    pub(super) fn refuse_unstarted(&self, id: &str) -> Result<(), RuntimeError> {
        match self.state.lock().unstarted(id) {
            Some(record) => Err(wrong_state(id, &record.status())),
            None => Ok(()),
        }
    }

    /// Adds to a shim's report which containers the agent has killed for their memory.
    pub(super) fn explain(&self, message: &mut Message) {
        match message {
            Message::Event(Event::ContainerExited { container, exit }) => {
                self.explain_exit(container, exit);
            }
            Message::Reply {
                result: Ok(Answer::State(shim)),
                ..
            } => self.explain_exits(shim),
            _ => {}
        }
    }

    pub(super) fn explain_exits(&self, shim: &mut ShimState) {
        for (id, container) in &mut shim.containers {
            if let Some(exit) = &mut container.exit {
                self.explain_exit(id, exit);
            }
        }
    }

    /// A container that succeeded has ended before the signal.
    fn explain_exit(&self, id: &str, exit: &mut Exit) {
        exit.oom_killed |= exit.code != 0 && CgroupTree::is_oom_killed(&self.cgroup.join(id));
    }

    /// Brings the state up to date with what a shim reported.
    pub(super) fn note(&self, message: &Message) {
        let mut state = self.state.lock();
        let event = match message {
            Message::Event(event) => event,
            Message::Reply {
                result: Ok(Answer::State(shim)),
                ..
            } => {
                state.shim.clone_from(shim);
                if let Some(pid) = self.link.as_ref().and_then(|link| link.peer()) {
                    state.shim.shim_pid = pid;
                }
                state.alive = true;
                return;
            }
            Message::Reply { .. } => return,
        };
        match event {
            Event::ContainerStarted(container) => {
                let id = container.id.clone();
                state.shim.containers.insert(id, container.clone());
            }
            Event::ContainerExited { container, exit } => {
                if let Some(container) = state.shim.containers.get_mut(container) {
                    container.exit = Some(exit.clone());
                }
            }
            Event::ExecExited { exec_id, exit, .. } => {
                if let Some(waiter) = state.execs.remove(exec_id) {
                    // The session may have been dropped.
                    let _dropped = waiter.send(exit.clone());
                }
            }
        }
    }

    /// How a container ended, if it has.
    pub(super) fn exit_of(&self, id: &str) -> Option<Exit> {
        self.state.lock().shim.containers.get(id)?.exit.clone()
    }

    pub(super) fn sandbox(&self) -> Sandbox {
        let shim_pid = self.state.lock().shim.shim_pid;
        Sandbox {
            pod_uid: self.spec.id.clone(),
            revision: self.revision(),
            shim_pid,
            netns: PathBuf::from(format!("/proc/{shim_pid}/ns/net")),
            cgroup: self.cgroup.clone(),
        }
    }

    pub(super) fn snapshot(&self) -> SandboxState {
        let (alive, created_at, containers) = {
            let state = self.state.lock();
            let containers = state.container_ids().filter_map(|id| state.container(id));
            let containers = containers.collect();
            (state.alive, state.shim.created_at, containers)
        };
        SandboxState {
            spec: self.spec.clone(),
            sandbox: alive.then(|| self.sandbox()),
            alive,
            created_at,
            containers,
        }
    }

    /// Asks the shim; its refusals become errors.
    pub(super) async fn call(&self, call: Call) -> Result<Reply, RuntimeError> {
        let gone = || RuntimeError::ShimGone {
            pod_uid: self.spec.id.clone(),
        };
        let link = self.link.as_ref().ok_or_else(gone)?;
        let reply = link.call(call).await.map_err(|source| {
            if source.kind() == io::ErrorKind::BrokenPipe {
                gone()
            } else {
                RuntimeError::Connection {
                    pod_uid: self.spec.id.clone(),
                    source,
                }
            }
        })?;
        match &reply.result {
            Ok(_) => Ok(reply),
            Err(error) => Err(RuntimeError::Refused(error.clone())),
        }
    }
}

fn container_state(state: &pintle_shim::protocol::ContainerState) -> ContainerState {
    ContainerState {
        id: state.id.clone(),
        name: state.name.clone(),
        attempt: state.attempt,
        image: state.image.clone(),
        pid: state.pid,
        started_at: state.started_at,
        state: match &state.exit {
            None => ContainerStatus::Running,
            Some(exit) => ContainerStatus::Exited(exit.clone()),
        },
        log_path: state.log_path.clone(),
        labels: state.labels.clone(),
        created_at: state.started_at,
        user: state.user.clone(),
        stop_signal: state.stop_signal.clone(),
        ..ContainerState::default()
    }
}

pub(super) fn wrong_state(id: &str, status: &ContainerStatus) -> RuntimeError {
    let state = match status {
        ContainerStatus::Created => "created",
        ContainerStatus::Running => "running",
        ContainerStatus::Exited(_) => "exited",
    };
    RuntimeError::Refused(CallError::WrongState {
        container: id.to_owned(),
        state: state.to_owned(),
    })
}

/// A sandbox with only one of its two ids uses it for both.
pub(super) fn complete_ids(spec: &mut SandboxSpec) {
    if spec.id.is_empty() {
        spec.id.clone_from(&spec.pod_uid);
    } else if spec.pod_uid.is_empty() && spec.owner == Owner::PodWorker {
        spec.pod_uid.clone_from(&spec.id);
    }
}

/// Makes a sandbox's directory and leaves the shim its orders there.
pub(super) fn write_orders(
    dir: &Path,
    cgroup: &Path,
    shim_cgroup: &Path,
    spec: &SandboxSpec,
) -> Result<(), RuntimeError> {
    use std::os::unix::fs::DirBuilderExt;
    fs::DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(dir)
        .map_err(directory("create", dir))?;
    if !spec.log_dir.as_os_str().is_empty() {
        fs::create_dir_all(&spec.log_dir).map_err(directory("create", &spec.log_dir))?;
    }
    let file = dir.join(SANDBOX_FILE);
    let orders = SandboxFile {
        format: pintle_shim::protocol::FORMAT,
        spec: spec.clone(),
        cgroup: cgroup.to_owned(),
        shim_cgroup: shim_cgroup.to_owned(),
    };
    let text = serde_json::to_vec(&orders)
        .map_err(io::Error::from)
        .map_err(directory("encode", &file))?;
    fs::write(&file, text).map_err(directory("write", &file))
}

/// Connects to a shim that serves. The caller runs the link's reader, and only
/// then subscribes.
pub(super) async fn connect(dir: &Path, pod_uid: &str) -> Result<Arc<Link>, RuntimeError> {
    Link::connect(dir)
        .await
        .map_err(|source| RuntimeError::Connection {
            pod_uid: pod_uid.to_owned(),
            source,
        })
}

/// Reads a sandbox's file.
pub(super) fn read_orders(dir: &Path) -> Result<Orders, RuntimeError> {
    let mut orders: Orders = read_json(&dir.join(SANDBOX_FILE))?;
    complete_ids(&mut orders.spec);
    Ok(orders)
}

/// The state a shim wrote last.
pub(super) fn read_state(dir: &Path) -> Result<ShimState, RuntimeError> {
    read_json(&dir.join(STATE_FILE))
}

/// The longest ID of a sandbox or container.
pub(super) const MAX_NAME: usize = 128;

/// Refuses what cannot be one component of a path.
pub(super) fn check_name(what: &'static str, value: &str) -> Result<(), RuntimeError> {
    let fine = !value.is_empty()
        && value.len() <= MAX_NAME
        && !value.starts_with('.')
        && value
            .bytes()
            .all(|b| b.is_ascii_alphanumeric() || matches!(b, b'-' | b'_' | b'.'));
    if fine {
        Ok(())
    } else {
        Err(RuntimeError::BadName {
            what,
            value: value.to_owned(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::check_name;

    #[test]
    fn names_stay_within_their_directory() {
        assert!(check_name("pod", "0b6c6f7e-1111-4c4c-8d8d-222222222222").is_ok());
        for bad in ["", "..", ".hidden", "a/b", "a b"] {
            assert!(check_name("pod", bad).is_err(), "{bad:?}");
        }
    }
}
