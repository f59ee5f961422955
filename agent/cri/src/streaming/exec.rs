//! Processes in containers: exec, and attach to the first one.
//!
//! Passes frames between the server and the process; a process whose user has gone loses its
//! standard input, and a terminal its line.

use std::time::Duration;

use futures_util::StreamExt as _;
use pintle_host::sys::Terminal;
use pintle_proto::node::{AttachTarget, Channel, ExecTarget, stream_frame::Frame};
use pintle_runtime::{ExecSpec, Runtime};
use pintle_streaming::{Outcome, Sender};
use pintle_util::error::chain;
use tokio::io::AsyncWriteExt;
use tokio::net::unix::pipe;
use tokio_util::sync::CancellationToken;

use super::Incoming;
use super::relay::{Relay, Source};

/// SIGHUP, for a process whose terminal is gone.
const HANGUP: i32 = 1;
/// How long a session with a terminal waits for output after its command has exited.
const TERMINAL_LINGER: Duration = Duration::from_secs(2);
/// How long a client may block the container's output under [`SlowClient::Detach`].
const ATTACH_STALL_TIMEOUT: Duration = Duration::from_secs(10);
/// How long an attached client still gets output after its input has ended.
const ATTACH_LINGER: Duration = Duration::from_millis(250);

/// What becomes of an attached client that stops reading.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SlowClient {
    /// The container's output waits for it, as with containerd.
    Wait,
    /// It is detached with an error, and the container goes on.
    Detach,
}

/// Where input goes.
enum Input<'a> {
    None,
    Pipe(pipe::Sender),
    Terminal(&'a Terminal),
}

/// Runs a command in a container.
pub async fn exec(
    runtime: &Runtime,
    target: &ExecTarget,
    uid: &str,
    run: &str,
    incoming: &mut Incoming,
    sender: &Sender,
) -> Outcome {
    let spec = ExecSpec {
        args: target.command.clone(),
        tty: target.tty,
        stdin: target.stdin,
        ..ExecSpec::default()
    };
    let session = match runtime.exec(uid, run, spec).await {
        Ok(session) => session,
        Err(error) => {
            return Outcome::Internal(format!(
                "error executing command in container: {}",
                chain(&error)
            ));
        }
    };
    let terminal = session.terminal;
    let input = match (&terminal, session.stdin) {
        (Some(terminal), _) => Input::Terminal(terminal),
        (None, Some(stdin)) => Input::Pipe(stdin),
        (None, None) => Input::None,
    };
    let ending = CancellationToken::new();
    let relay = Relay {
        sender,
        stall_timeout: Duration::MAX,
        ending: &ending,
        linger: TERMINAL_LINGER,
    };
    let [stdout, stderr] = [session.stdout, session.stderr].map(|it| Some(Source::Pipe(it?, None)));
    let stdout = terminal.as_ref().map(Source::Terminal).or(stdout);
    let output = Box::pin(relay.run(stdout, stderr));
    let input = Box::pin(to_process(incoming, input, terminal.as_ref(), None));
    let exit = async {
        let exit = session.exit.await;
        // A user who leaves a shell expects the prompt, whatever its jobs print. Pipes are read until the last background
        // process has closed them, as with containerd.
        if target.tty {
            ending.cancel();
        }
        exit
    };
    let ended = async { tokio::join!(output, exit) };
    let (ended, gone) = race(ended, input, sender).await;
    if gone {
        if terminal.is_some()
            && let Err(error) = runtime
                .signal_exec(uid, run, &session.exec_id, HANGUP)
                .await
        {
            tracing::debug!(error = chain(&error), "failed to hang up the terminal");
        }
        return client_lost();
    }
    match ended {
        Some((Err(error), _)) => Outcome::Internal(error.to_string()),
        Some((_, Ok(exit))) if exit.code == 0 => Outcome::Success,
        Some((_, Ok(exit))) => Outcome::ExitCode(exit.code),
        Some((_, Err(_))) | None => Outcome::Internal("the sandbox is gone".to_owned()),
    }
}

/// Joins the first process of a container.
pub async fn attach(
    runtime: &Runtime,
    target: &AttachTarget,
    slow_client: SlowClient,
    uid: &str,
    run: &str,
    incoming: &mut Incoming,
    sender: &Sender,
) -> Outcome {
    let session = match runtime.attach(uid, run, target.stdin).await {
        Ok(session) => session,
        Err(error) => {
            return Outcome::Internal(format!("error attaching to container: {}", chain(&error)));
        }
    };
    let terminal = session.terminal;
    let input = match (&terminal, session.stdin) {
        _ if !target.stdin => Input::None,
        (Some(terminal), _) => Input::Terminal(terminal),
        (None, Some(stdin)) => Input::Pipe(stdin),
        (None, None) => Input::None,
    };
    // As with containerd, only a client whose end of input is also the container's waits for the exit.
    let ends_with_input =
        !matches!(input, Input::None) && (target.tty || session.stdin_once == Some(false));
    let input_ended = CancellationToken::new();
    let relay = Relay {
        sender,
        stall_timeout: match slow_client {
            SlowClient::Wait => Duration::MAX,
            SlowClient::Detach => ATTACH_STALL_TIMEOUT,
        },
        ending: &input_ended,
        linger: ATTACH_LINGER,
    };
    let stdout = (session.stdout).map(|pipe| Source::Pipe(pipe, session.stdout_tail));
    let stderr = (session.stderr).map(|pipe| Source::Pipe(pipe, session.stderr_tail));
    let detach = ends_with_input.then_some(&input_ended);
    let input = Box::pin(to_process(incoming, input, terminal.as_ref(), detach));
    match race(Box::pin(relay.run(stdout, stderr)), input, sender).await {
        (Some(Ok(())), _) => Outcome::Success,
        (Some(Err(error)), _) => Outcome::Internal(error.to_string()),
        (None, _) => client_lost(),
    }
}

/// Only one direction of the connection may have failed, so the client can still receive this.
fn client_lost() -> Outcome {
    Outcome::Internal("lost the connection to the client".to_owned())
}

/// Runs both ways until the process's side ends, or the user's; true when it is the user who
/// has gone.
async fn race<T>(
    process: impl Future<Output = T>,
    input: impl Future<Output = bool>,
    sender: &Sender,
) -> (Option<T>, bool) {
    tokio::pin!(process);
    tokio::pin!(input);
    let mut feeding = true;
    loop {
        tokio::select! {
            ended = &mut process => return (Some(ended), false),
            () = sender.hung_up() => return (None, true),
            gone = &mut input, if feeding => {
                if gone {
                    return (None, true);
                }
                // Input has ended; the process goes on.
                feeding = false;
            }
        }
    }
}

/// Frames of the user to the process; true when the user has gone, false when only the input
/// has ended. The end of standard input cancels `detach`.
async fn to_process(
    incoming: &mut Incoming,
    mut input: Input<'_>,
    terminal: Option<&Terminal>,
    detach: Option<&CancellationToken>,
) -> bool {
    loop {
        let frame = match incoming.next().await.transpose() {
            Ok(Some(frame)) => frame.frame,
            Ok(None) => return false,
            Err(_) => return true,
        };
        match frame {
            Some(Frame::Data(data)) => {
                let written = match &mut input {
                    Input::None => Ok(()),
                    Input::Pipe(pipe) => pipe.write_all(&data.data).await,
                    Input::Terminal(terminal) => terminal.write_all(&data.data).await,
                };
                if written.is_err() {
                    // The process reads no more.
                    input = Input::None;
                }
            }
            Some(Frame::Resize(size)) => {
                let side = |value: u32| u16::try_from(value).unwrap_or(u16::MAX);
                if let Some(terminal) = terminal
                    && let Err(error) = terminal.resize(side(size.width), side(size.height))
                {
                    tracing::debug!(%error, "failed to resize the terminal");
                }
            }
            Some(Frame::Close(channel)) if channel == i32::from(Channel::Stdin) => {
                input = Input::None;
                if let Some(detach) = detach {
                    detach.cancel();
                }
            }
            _ => {}
        }
    }
}
