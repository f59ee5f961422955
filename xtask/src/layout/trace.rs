//! Finds the functions that a program calls, with a breakpoint in each that is removed at its first hit.
//!
//! It follows threads, and children until they execute a program. For x86-64 programs that are not position-independent.

use std::collections::{HashMap, HashSet};
use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::{Mutex, PoisonError, mpsc};

use anyhow::{Context, Result, anyhow};
use nix::errno::Errno;
use nix::sys::ptrace::{self, Event, Options};
use nix::sys::signal::{Signal, kill};
use nix::sys::wait::{WaitPidFlag, WaitStatus, waitpid};
use nix::unistd::Pid;

/// `int3`.
const BREAKPOINT: u8 = 0xcc;
/// The offset of `rip` in `user_regs_struct`.
const RIP: usize = 16 * 8;

/// The breakpoints of a traced program.
pub(super) struct Recorder<'a> {
    main: Pid,
    functions: &'a [u64],
    called: &'a Mutex<HashSet<u64>>,
}

impl Recorder<'_> {
    /// Returns the functions that were called so far, and starts a new recording.
    pub(super) fn restart(&self) -> Result<HashSet<u64>> {
        let mut called = self.called.lock().unwrap_or_else(PoisonError::into_inner);
        set_breakpoints(self.main, self.functions)?;
        Ok(std::mem::take(&mut called))
    }
}

/// Runs the program and arguments of `command`, which execute `program` in the same process, until `work` returns.
/// Returns those of `functions` that were called.
pub(super) fn calls(
    command: &Command,
    output: File,
    program: &Path,
    functions: &[u64],
    work: impl FnOnce(&Recorder<'_>) -> Result<()>,
) -> Result<HashSet<u64>> {
    // The shell waits for the end of its input, by when it is traced.
    let mut shell = Command::new("sh");
    shell.args(["-c", "read _; exec \"$@\"", "sh"]);
    shell.arg(command.get_program()).args(command.get_args());
    shell
        .stdin(Stdio::piped())
        .stderr(output.try_clone()?)
        .stdout(output);
    let (started, pid) = mpsc::channel();
    let called = &Mutex::default();
    std::thread::scope(|scope| {
        let tracer = scope.spawn(move || {
            let mut child = shell.spawn().context("failed to start sh")?;
            let main = Pid::from_raw(i32::try_from(child.id())?);
            let options = Options::PTRACE_O_TRACECLONE
                | Options::PTRACE_O_TRACEFORK
                | Options::PTRACE_O_TRACEVFORK
                | Options::PTRACE_O_TRACEEXEC
                | Options::PTRACE_O_EXITKILL;
            ptrace::seize(main, options).context("failed to trace sh")?;
            drop(child.stdin.take());
            started.send(main)?;
            follow(main, program, functions, called)
        });
        let worked = pid.recv().map(|main| {
            let recorder = Recorder {
                main,
                functions,
                called,
            };
            (work(&recorder), kill(main, Signal::SIGTERM))
        });
        tracer
            .join()
            .map_err(|_panic| anyhow!("the tracer panicked"))??;
        let (worked, stopped) = worked?;
        worked?;
        stopped.context("the program exited early")?;
        let called = called.lock().unwrap_or_else(PoisonError::into_inner);
        Ok(called.clone())
    })
}

/// Handles the stops of all traced threads until none is left.
fn follow(
    main: Pid,
    program: &Path,
    functions: &[u64],
    called: &Mutex<HashSet<u64>>,
) -> Result<()> {
    let mut replaced = HashMap::new();
    // Other threads wait for children of their own.
    let flags = WaitPidFlag::__WALL | WaitPidFlag::__WNOTHREAD;
    loop {
        let resumed = match waitpid(None, Some(flags)) {
            Ok(WaitStatus::PtraceEvent(pid, _, event))
                if event == Event::PTRACE_EVENT_EXEC as i32 =>
            {
                if pid == main {
                    if fs::read_link(format!("/proc/{pid}/exe"))? == program {
                        replaced = set_breakpoints(pid, functions)?;
                    }
                    ptrace::cont(pid, None)
                } else {
                    ptrace::detach(pid, None)
                }
            }
            Ok(WaitStatus::PtraceEvent(pid, ..)) => ptrace::cont(pid, None),
            Ok(WaitStatus::Stopped(pid, Signal::SIGTRAP)) => {
                let mut called = called.lock().unwrap_or_else(PoisonError::into_inner);
                match rewind(pid, &replaced) {
                    Ok(address) => {
                        called.insert(address);
                        ptrace::cont(pid, None)
                    }
                    Err(error) if error.downcast_ref() == Some(&Errno::ESRCH) => continue,
                    Err(error) => return Err(error),
                }
            }
            Ok(WaitStatus::Stopped(pid, signal)) => ptrace::cont(pid, signal),
            Ok(_) => continue,
            Err(Errno::ECHILD) => return Ok(()),
            Err(error) => Err(error),
        };
        // A thread can be killed while it is stopped.
        if resumed != Err(Errno::ESRCH) {
            resumed.context("failed to follow the traced program")?;
        }
    }
}

/// Returns the bytes that the breakpoints replaced.
fn set_breakpoints(pid: Pid, functions: &[u64]) -> Result<HashMap<u64, u8>> {
    let memory = memory(pid)?;
    let mut replaced = HashMap::new();
    for address in functions {
        let mut byte = [0];
        memory.read_exact_at(&mut byte, *address)?;
        memory.write_all_at(&[BREAKPOINT], *address)?;
        replaced.insert(*address, byte[0]);
    }
    Ok(replaced)
}

/// Removes the breakpoint that the thread has hit, moves the thread back to it, and returns its address.
fn rewind(pid: Pid, replaced: &HashMap<u64, u8>) -> Result<u64> {
    let rip = std::ptr::without_provenance_mut(RIP);
    let start = ptrace::read_user(pid, rip)? - 1;
    let address = start.cast_unsigned();
    let byte = replaced.get(&address);
    let byte = byte.with_context(|| format!("unexpected trap at {address:#x}"))?;
    let restored = memory(pid).and_then(|memory| memory.write_all_at(&[*byte], address));
    // If the thread was killed meanwhile, this error says so.
    ptrace::write_user(pid, rip, start)?;
    restored?;
    Ok(address)
}

fn memory(pid: Pid) -> std::io::Result<File> {
    File::options()
        .read(true)
        .write(true)
        .open(format!("/proc/{pid}/mem"))
}
