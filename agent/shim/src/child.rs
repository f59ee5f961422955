//! What a new process does between clone and exec.
//!
//! Runs in the container's process, on its copy of the shim's memory. It tells
//! the shim about failures over a channel that exec closes: an end of file
//! without a message means the program runs.

use std::collections::BTreeMap;
use std::ffi::{CString, OsStr, OsString};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::Path;

use nix::sched::{CloneFlags, setns, unshare};
use rustix::fs::{CWD, Mode, OFlags, ResolveFlags};
use rustix::io::Errno;

use crate::caps::{self, Caps};
use crate::channel::{self, Note};
use crate::device_nodes;
use crate::error::{SetupError, step};
use crate::hooks::Hooks;
use crate::lsm;
use crate::namespaces::{Choice, Namespaces};
use crate::program;
use crate::protocol::CallError;
use crate::resolve;
use crate::rootfs;
use crate::seccomp::{self, Filter};
use crate::seccomp_agent::Agent;
use crate::spec::{ContainerSpec, ExecSpec, SandboxSpec, variable_name};
use crate::stdio::{self, Stdio};
use crate::sys;
use crate::user::{self, Identity};
use crate::userns::UserNamespace;

impl From<SetupError> for CallError {
    fn from(error: SetupError) -> Self {
        let setup = |step: &str, message: String| Self::Setup {
            step: step.to_owned(),
            message,
        };
        match error {
            SetupError::Refused(error) => error,
            SetupError::Step { step, source } => {
                let message = source
                    .raw_os_error()
                    .map(Errno::from_raw_os_error)
                    .map_or_else(|| source.to_string(), program::words);
                Self::Setup { step, message }
            }
            SetupError::Text { what } => setup("container spec", format!("{what} is not usable")),
            SetupError::User(error) => setup("set user", error.to_string()),
            SetupError::Capability(error) => setup("set capabilities", error.to_string()),
            SetupError::Seccomp(error) if error.is_unsupported() => {
                setup("compile seccomp filter", error.to_string())
            }
            SetupError::Seccomp(error) => setup("set seccomp filter", error.to_string()),
        }
    }
}

/// Everything a container's first process needs of the shim.
pub(crate) struct Create<'a> {
    pub(crate) spec: &'a ContainerSpec,
    pub(crate) namespaces: &'a Namespaces,
    pub(crate) ipc: Choice<'a>,
    pub(crate) hooks: Option<Hooks<'a>>,
    pub(crate) stdio: Option<Stdio>,
    pub(crate) channel: OwnedFd,
}

/// Everything a further process needs of the shim.
pub(crate) struct Exec<'a> {
    pub(crate) container: &'a ContainerSpec,
    pub(crate) identity: &'a Identity,
    pub(crate) spec: &'a ExecSpec,
    /// The container's first process, whose namespaces are joined.
    pub(crate) target: BorrowedFd<'a>,
    pub(crate) stdio: Option<Stdio>,
    pub(crate) channel: OwnedFd,
}

/// Adds to a new container's spec what its processes cannot find out themselves. Runs in the shim.
pub(crate) fn complete_spec(
    sandbox: &SandboxSpec,
    spec: &mut ContainerSpec,
) -> Result<(), SetupError> {
    spec.user_namespace = sandbox.user_namespace;
    spec.seccomp = seccomp::load(&spec.seccomp)?;
    spec.devices = device_nodes::resolve(&spec.devices, spec.user_namespace)?;
    Ok(())
}

/// Becomes a container's first process.
pub(crate) fn create(context: &Create<'_>) -> ! {
    let channel = context.channel.as_fd();
    let agent = Agent::connect(context.spec, None);
    let error = match agent.and_then(|agent| Ok((prepare_container(context)?, agent))) {
        Ok((identity, agent)) => {
            let spec = context.spec;
            let cwd = if spec.cwd.as_os_str().is_empty() {
                Path::new("/")
            } else {
                &spec.cwd
            };
            let env = environment(spec, &identity, &[], spec.tty);
            let peer = context.hooks.as_ref().map_or(channel, Hooks::peer);
            close_host_files([channel, peer], agent.as_ref());
            let hooks = || context.hooks.as_ref().map_or(Ok(()), Hooks::start);
            match drop_privileges(spec, &identity, cwd, agent).and_then(|()| hooks()) {
                Ok(()) => run(spec, &spec.args, &env),
                Err(error) => error,
            }
        }
        Err(error) => error,
    };
    if let Some(hooks) = &context.hooks {
        hooks.abort();
    }
    give_up(channel, error)
}

fn prepare_container(context: &Create<'_>) -> Result<Identity, SetupError> {
    let spec = context.spec;
    begin()?;
    set_oom_score(spec);
    let users = UserNamespace::open(spec)?;
    let shm = context.namespaces.join_ipc(context.ipc)?;
    lsm::label_new_files(spec, shm.as_ref().map(AsFd::as_fd))?;
    if let (Some(users), Some(shm)) = (&users, &shm) {
        users.own(shm.as_fd()).map_err(step("chown /dev/shm"))?;
    }
    let sources = rootfs::collect(spec, shm, users.as_ref())?;
    let mut own = CloneFlags::CLONE_NEWNS;
    // KEP-2254: a privileged container stays in the host's cgroup namespace.
    own.set(CloneFlags::CLONE_NEWCGROUP, !spec.privileged);
    let own_namespaces = || unshare(own).map_err(step("unshare namespaces"));
    own_namespaces()?;
    if let Some(users) = &users {
        users.prepare_rootfs(spec)?;
    }
    let root = rootfs::build(spec, sources, users.as_ref())?;
    if let Some(hooks) = &context.hooks {
        hooks.create()?;
    }
    // After the hooks, which would inherit the request.
    lsm::confine_next_exec(spec)?;
    root.enter(spec)?;
    if let Some(users) = users {
        users.join(context.stdio.as_ref())?;
        // These copies belong to the user namespace.
        own_namespaces()?;
    }
    let identity = identity(spec)?;
    let user = Note::User(identity.clone());
    channel::send(context.channel.as_fd(), &user, None).map_err(step("report the user"))?;
    stdio::connect(context.stdio.as_ref(), context.channel.as_fd(), &identity)?;
    if spec.tty {
        stdio::bind_console()?;
    }
    Ok(identity)
}

/// Becomes a further process of a container.
pub(crate) fn exec(context: &Exec<'_>) -> ! {
    let channel = context.channel.as_fd();
    let agent = Agent::connect(context.container, Some(context.target));
    let error = match agent.and_then(|agent| prepare_exec(context).map(|()| agent)) {
        Ok(agent) => {
            let (container, identity) = (context.container, context.identity);
            let cwd = if container.cwd.as_os_str().is_empty() {
                Path::new("/")
            } else {
                &container.cwd
            };
            let tty = context.spec.tty;
            let env = environment(container, identity, &context.spec.env, tty);
            close_host_files([channel; 2], agent.as_ref());
            match drop_privileges(container, identity, cwd, agent) {
                Ok(()) => run(container, &context.spec.args, &env),
                Err(error) => error,
            }
        }
        Err(error) => error,
    };
    give_up(channel, error)
}

fn prepare_exec(context: &Exec<'_>) -> Result<(), SetupError> {
    begin()?;
    set_oom_score(context.container);
    lsm::confine_next_exec(context.container)?;
    let users = UserNamespace::open(context.container)?;
    setns(
        context.target,
        CloneFlags::CLONE_NEWNS | CloneFlags::CLONE_NEWCGROUP | CloneFlags::CLONE_NEWIPC,
    )
    .map_err(step("join the container's namespaces"))?;
    if let Some(users) = users {
        users.join(context.stdio.as_ref())?;
    }
    stdio::connect(
        context.stdio.as_ref(),
        context.channel.as_fd(),
        context.identity,
    )?;
    if let (true, Some((columns, rows))) = (context.spec.tty, context.spec.size) {
        let size = rustix::termios::Winsize {
            ws_row: rows,
            ws_col: columns,
            ws_xpixel: 0,
            ws_ypixel: 0,
        };
        rustix::termios::tcsetwinsize(std::io::stdin(), size)
            .map_err(step("set the terminal's size"))?;
    }
    Ok(())
}

/// Close-on-exec comes too late: the command, or its interpreter, may be a path in /proc/self/fd (CVE-2024-21626).
/// The owners of the other descriptors are never dropped, since the process only executes or exits from here on.
fn close_host_files([channel, peer]: [BorrowedFd<'_>; 2], agent: Option<&Agent>) {
    sys::close_files_except([channel, peer, agent.map_or(channel, Agent::socket)]);
}

/// Replaces the shim's score, which would protect the process from the OOM killer.
fn set_oom_score(spec: &ContainerSpec) {
    if let Some(score) = spec.oom_score_adj {
        // Lowering it needs SYS_RESOURCE, which hosts may withhold; the pod is
        // no worse off than with the default.
        let _refused = std::fs::write("/proc/self/oom_score_adj", score.to_string());
    }
}

fn begin() -> Result<(), SetupError> {
    sys::reset_signals().map_err(step("reset signals"))?;
    rustix::process::setsid().map_err(step("start a session"))?;
    // Until exec this process may be seen from containers; its memory and
    // /proc/PID/exe are the host's.
    sys::prctl(libc::PR_SET_DUMPABLE, 0, 0).map_err(step("clear the dumpable flag"))?;
    // The shim has inherited the agent's choice. Containers get the host's setting.
    sys::prctl(libc::PR_SET_THP_DISABLE, 0, 0).map_err(step("allow transparent huge pages"))?;
    rustix::process::umask(Mode::empty());
    Ok(())
}

fn identity(spec: &ContainerSpec) -> Result<Identity, SetupError> {
    let text = |path| user::files::read(path).map_err(step(format!("read {path}")));
    let identity = user::resolve(&spec.user, &text("/etc/passwd")?, &text("/etc/group")?)?;
    let ids = [&identity.groups[..], &[identity.uid, identity.gid]].concat();
    if let Some(range) = spec.user_namespace
        && let Some(id) = ids.iter().find(|id| **id >= range.length)
    {
        let last = range.length - 1;
        return Err(SetupError::Refused(CallError::Setup {
            step: "switch user".to_owned(),
            message: format!("invalid ID {id}: expected at most {last} with hostUsers: false"),
        }));
    }
    Ok(identity)
}

fn environment(
    spec: &ContainerSpec,
    identity: &Identity,
    extra: &[String],
    tty: bool,
) -> Vec<OsString> {
    let mut env: Vec<OsString> = Vec::with_capacity(spec.env.len() + extra.len() + 4);
    let mut positions = BTreeMap::new();
    let mut set = |variable: &OsStr| {
        let name = variable_name(variable).to_owned();
        let position = *positions.entry(name).or_insert(env.len());
        match env.get_mut(position) {
            Some(present) => variable.clone_into(present),
            None => env.push(variable.to_owned()),
        }
    };
    set(OsStr::new(program::DEFAULT_PATH));
    if tty {
        set(OsStr::new("TERM=xterm"));
    }
    if let Ok(name) = rustix::system::uname().nodename().to_str() {
        set(OsStr::new(&format!("HOSTNAME={name}")));
    }
    let own = spec.env.iter().map(OsString::as_os_str);
    own.chain(extra.iter().map(OsStr::new)).for_each(set);
    // Last, as with runc.
    if !positions.contains_key(OsStr::new("HOME")) {
        env.push(OsString::from_iter([
            OsStr::new("HOME="),
            identity.home.as_os_str(),
        ]));
    }
    env
}

fn drop_privileges(
    spec: &ContainerSpec,
    identity: &Identity,
    cwd: &Path,
    mut agent: Option<Agent>,
) -> Result<(), SetupError> {
    let added = [&spec.capabilities_add[..], &spec.capabilities_ambient[..]].concat();
    let caps = Caps::of(spec.privileged, &added, &spec.capabilities_drop)?;
    let ambient = Caps(Caps::named(&spec.capabilities_ambient)?.0 & caps.0);
    let filter = if spec.privileged {
        None
    } else {
        Filter::compile(&spec.seccomp, caps)?
    };
    let mut install = || {
        let listener = filter.as_ref().map_or(Ok(None), Filter::install);
        let listener = listener.map_err(step("install seccomp filter"))?;
        // The connection ends here: an agent may read to its end before it responds to a call.
        let sent = listener
            .zip(agent.take())
            .map(|(listener, agent)| agent.send(listener.as_fd()));
        sent.transpose()
            .map_err(step("send the listener to the seccomp agent"))
    };
    resolve::open(CWD, cwd, OFlags::PATH, ResolveFlags::empty())
        .and_then(rustix::process::fchdir)
        .map_err(step("enter the working directory"))?;
    if !std::env::current_dir().is_ok_and(|path| path.is_absolute()) {
        return Err(SetupError::Text {
            what: "working directory outside the container",
        });
    }
    rustix::process::umask(Mode::from_raw_mode(0o022));
    caps::limit_bounding(caps).map_err(step("limit capabilities"))?;
    if !spec.no_new_privs {
        // Without no_new_privs a filter needs SYS_ADMIN, so it comes first.
        install()?;
    }
    if ambient.0 != 0 {
        sys::prctl(libc::PR_SET_KEEPCAPS, 1, 0).map_err(step("keep capabilities"))?;
    }
    sys::set_ids(identity.uid, identity.gid, &identity.groups).map_err(step("switch user"))?;
    let kept = if identity.uid == 0 { caps } else { ambient };
    caps::apply(kept, ambient).map_err(step("set capabilities"))?;
    if spec.no_new_privs {
        sys::prctl(libc::PR_SET_NO_NEW_PRIVS, 1, 0).map_err(step("set no_new_privs"))?;
        install()?;
    }
    Ok(())
}

fn run(spec: &ContainerSpec, args: &[String], env: &[OsString]) -> SetupError {
    let Some(first) = args.first() else {
        return CallError::Exec {
            program: String::new(),
            message: "no command specified".to_owned(),
        }
        .into();
    };
    let path = match program::find(first, env) {
        Ok(path) => path,
        Err(error) => return error.into(),
    };
    let args = args.iter().map(|it| CString::new(it.as_bytes()));
    let env = env.iter().map(|it| CString::new(it.as_encoded_bytes()));
    let (Ok(args), Ok(env), Ok(path)) = (
        args.collect::<Result<Vec<_>, _>>(),
        env.collect::<Result<Vec<_>, _>>(),
        CString::new(path.into_os_string().into_encoded_bytes()),
    ) else {
        return SetupError::Text {
            what: "NUL byte in an argument or variable",
        };
    };
    let error = sys::execve(&path, &args, &env);
    let errno = Errno::from_io_error(&error).unwrap_or(Errno::INVAL);
    let mut message = program::words(errno);
    if spec.selinux.is_some() && matches!(errno, Errno::ACCESS | Errno::PERM) {
        message.push_str(
            "; hint: SELinux may deny the container's label; Debian's policy needs the module pintle.cil",
        );
    }
    CallError::Exec {
        program: first.clone(),
        message,
    }
    .into()
}

fn give_up(channel: BorrowedFd<'_>, error: SetupError) -> ! {
    // If the shim is gone nobody wants to know.
    let _nobody = channel::send(channel, &Note::Failed(error.into()), None);
    sys::exit_now(127)
}
