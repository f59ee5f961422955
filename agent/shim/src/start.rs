//! Turns a fork of the spawner into a sandbox's shim.
//!
//! Leaves the agent's session and makes the pod's namespaces. Changes only this process,
//! its namespaces and its directory.

use std::fs;
use std::os::fd::{AsFd, OwnedFd};
use std::path::Path;

use nix::sched::{CloneFlags, unshare};
use rustix::fs::{Mode, OFlags};

use crate::error::{StartError, start_step};
use crate::namespaces::{EmptyMounts, Namespaces};
use crate::protocol::{SANDBOX_FILE, SOCKET, Sandbox};
use crate::server::Server;
use crate::spec::SandboxSpec;
use crate::{sys, userns};

fn read_sandbox(dir: &Path) -> Result<Sandbox, StartError> {
    let file = dir.join(SANDBOX_FILE);
    let text = fs::read(&file).map_err(|source| StartError::Read {
        path: file.clone(),
        source,
    })?;
    let mut sandbox: Sandbox =
        serde_json::from_slice(&text).map_err(|source| StartError::Parse {
            path: file.clone(),
            source,
        })?;
    // Only the agent reads these, and they can be large.
    sandbox.spec.annotations.clear();
    sandbox.spec.metadata = String::new();
    Ok(sandbox)
}

fn open(path: impl rustix::path::Arg, flags: OFlags) -> rustix::io::Result<OwnedFd> {
    rustix::fs::open(path, flags | OFlags::CLOEXEC, Mode::empty())
}

/// Sets up the shim of the sandbox in `dir`.
pub(crate) fn prepare(dir: &Path, empty: EmptyMounts) -> Result<Server, StartError> {
    leave_agent(dir)?;
    let sandbox = read_sandbox(dir)?;
    let spec = &sandbox.spec;
    let namespaces =
        Namespaces::open(spec, empty).map_err(start_step("open the node's namespaces"))?;
    match spec.user_namespace {
        Some(ids) => userns::create(ids, || make_namespaces(spec))?,
        None => make_namespaces(spec)?,
    }
    std::env::set_current_dir(dir).map_err(start_step("enter the sandbox's directory"))?;
    let listener = listen()?;
    std::env::set_current_dir("/").map_err(start_step("leave the sandbox's directory"))?;
    Server::new(dir.to_owned(), sandbox, listener, namespaces)
}

fn leave_agent(dir: &Path) -> Result<(), StartError> {
    rustix::process::setsid().map_err(start_step("start a session"))?;
    sys::new_session_keyring().map_err(start_step("create a session keyring"))?;
    sys::set_name(c"pintle-shim");
    sys::prctl(libc::PR_SET_CHILD_SUBREAPER, 1, 0).map_err(start_step("become subreaper"))?;
    // The last to be killed for memory; hosts may refuse.
    let _refused = fs::write("/proc/self/oom_score_adj", "-998");
    // Until now standard input is the spawner's socket.
    let null = open("/dev/null", OFlags::RDWR).map_err(start_step("open /dev/null"))?;
    nix::unistd::dup2_stdin(&null).map_err(start_step("close standard input"))?;
    let log = fs::OpenOptions::new()
        .create(true)
        .append(true)
        .open(dir.join("shim.log"))
        .map_err(start_step("open shim.log"))?;
    nix::unistd::dup2_stderr(&log).map_err(start_step("redirect standard error"))?;
    Ok(())
}

fn make_namespaces(spec: &SandboxSpec) -> Result<(), StartError> {
    let mut flags = CloneFlags::empty();
    if !spec.host_network {
        flags |= CloneFlags::CLONE_NEWNET | CloneFlags::CLONE_NEWUTS;
    }
    if !spec.host_ipc {
        flags |= CloneFlags::CLONE_NEWIPC;
    }
    unshare(flags).map_err(start_step("unshare namespaces"))?;
    if !spec.host_network {
        if !spec.hostname.is_empty() {
            nix::unistd::sethostname(&spec.hostname).map_err(start_step("set the host name"))?;
        }
        sys::loopback_up().map_err(start_step("bring the loopback interface up"))?;
    }
    if !spec.host_network {
        // As container runtimes default to: a pod's ports and pings are its
        // own. Kernels without one of these go on without it.
        let last_group = spec
            .user_namespace
            .map_or(0x7fff_ffff, |ids| (ids.length - 1).min(0x7fff_ffff));
        for (name, value) in [
            ("ip_unprivileged_port_start", "0"),
            ("ping_group_range", format!("0 {last_group}").as_str()),
        ] {
            let _absent = fs::write(Path::new("/proc/sys/net/ipv4").join(name), value);
        }
    }
    for (name, value) in &spec.sysctls {
        // A slash in a dotted name stands for a literal dot, as in sysctl.d(5).
        let mut path = Path::new("/proc/sys").to_owned();
        path.extend(name.split('.').map(|part| part.replace('/', ".")));
        fs::write(&path, value).map_err(start_step(&format!("set sysctl {name}")))?;
    }
    Ok(())
}

fn listen() -> Result<OwnedFd, StartError> {
    use rustix::net::{AddressFamily, SocketAddrUnix, SocketFlags, SocketType};
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    let socket = rustix::net::socket_with(AddressFamily::UNIX, SocketType::STREAM, flags, None)
        .map_err(start_step("create the socket"))?;
    // Relative, since the directory may be too deep for a socket address.
    let address = SocketAddrUnix::new(SOCKET).map_err(start_step("name the socket"))?;
    rustix::process::umask(Mode::from_raw_mode(0o077));
    rustix::net::bind(&socket, &address).map_err(start_step("bind the socket"))?;
    rustix::process::umask(Mode::from_raw_mode(0o022));
    rustix::net::listen(socket.as_fd(), 16).map_err(start_step("listen"))?;
    Ok(socket)
}
