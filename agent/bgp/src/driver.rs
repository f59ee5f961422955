//! The task of one peer: it connects, moves bytes between the socket and a [`Session`], and retries.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::panic::AssertUnwindSafe;
use std::time::{Duration, Instant};

use futures_util::FutureExt;
use pintle_util::backoff::Backoff;
use socket2::SockRef;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpSocket, TcpStream};
use tokio::sync::watch;
use tokio::time::{sleep, sleep_until, timeout};

use crate::error::Error;
use crate::peer::{Config, Peer, Restart, State, Status};
use crate::session::Session;
use crate::sys;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);
const RETRY: Backoff = Backoff::from_millis(1_000, 10_000);
/// A session that lasts this long resets the backoff.
const STABLE: Duration = Duration::from_mins(1);
/// A pause follows each read, which bounds the CPU time that a router can cause.
const READ_PAUSE: Duration = Duration::from_millis(2);
const READ_SIZE: usize = 64 << 10;
/// Serves both multihop sessions and routers that require TTL security (RFC 5082).
const TTL: u32 = 255;
/// DSCP CS6, network control (RFC 4594).
const TRAFFIC_CLASS: u32 = 0xc0;

/// How to end a session that has not failed.
enum End {
    /// The router is to drop the routes.
    Cease,
    /// The router is to keep them for the next session.
    Restart,
}

pub(crate) struct Driver {
    pub(crate) name: String,
    /// `None` ends the session with a Cease, and a closed channel without one.
    pub(crate) desired: watch::Receiver<Option<Peer>>,
    pub(crate) statuses: watch::Sender<BTreeMap<String, Status>>,
    /// For the next OPEN.
    pub(crate) restart: Restart,
}

impl Driver {
    pub(crate) async fn run(mut self) {
        let mut delay = Duration::ZERO;
        while let Some(Peer { config, .. }) = self.peer() {
            let started = Instant::now();
            // A panic drops the connection and the session, which is all the state that the router can affect.
            let outcome = AssertUnwindSafe(self.attempt(&config)).catch_unwind().await;
            let Err(error) = outcome.unwrap_or(Err(Error::Panic)) else {
                self.report(Status::default());
                delay = Duration::ZERO;
                continue;
            };
            self.report(Status {
                state: State::Idle,
                error: Some(pintle_util::error::chain(&error)),
                ..Status::default()
            });
            delay = if started.elapsed() < STABLE {
                RETRY.after(delay)
            } else {
                RETRY.first
            };
            if timeout(delay, self.reconfigured(&config)).await.is_ok() {
                delay = Duration::ZERO;
            }
        }
    }

    /// `None` if the task is to end.
    fn peer(&mut self) -> Option<Peer> {
        self.desired.has_changed().ok()?;
        self.desired.borrow_and_update().clone()
    }

    /// Waits until `config` no longer applies.
    async fn reconfigured(&mut self, config: &Config) {
        let differs = |peer: &Option<Peer>| peer.as_ref().is_none_or(|it| it.config != *config);
        drop(self.desired.wait_for(differs).await);
    }

    /// Runs one connection until it fails or `config` no longer applies.
    async fn attempt(&mut self, config: &Config) -> Result<(), Error> {
        let mut stream = tokio::select! {
            stream = connect(config) => stream?,
            () = self.reconfigured(config) => return Ok(()),
        };
        let Some(peer) = self.peer().filter(|it| it.config == *config) else {
            return Ok(());
        };
        let local = stream.local_addr().map_err(Error::Connect)?.ip();
        let mut session = Session::new(peer, local, self.restart, Instant::now())?;
        match self.exchange(&mut stream, &mut session).await {
            Ok(End::Restart) => self.restart.has_restarted = true,
            Ok(End::Cease) => close(stream, &session.cease()?).await,
            Err(Error::Closed) if !session.is_established() => return Err(Error::Rejected(local)),
            Err(error) => {
                if let Some(bytes) = session.fail(&error) {
                    close(stream, &bytes).await;
                }
                return Err(error);
            }
        }
        Ok(())
    }

    async fn exchange(
        &mut self,
        stream: &mut TcpStream,
        session: &mut Session,
    ) -> Result<End, Error> {
        let (mut reader, mut writer) = stream.split();
        let mut buffer = Vec::with_capacity(READ_SIZE);
        loop {
            let deadline = session.advance(Instant::now())?;
            if session.is_established() && session.output().is_empty() {
                self.restart = Restart {
                    has_restarted: false,
                    has_forwarded: true,
                };
                self.report(session.status());
            }
            tokio::select! {
                // A router that sends without pause must not delay a withdrawal.
                biased;
                changed = self.desired.changed() => match self.desired.borrow_and_update().clone() {
                    None => return Ok(End::Cease),
                    Some(_) if changed.is_err() => return Ok(End::Restart),
                    Some(peer) if peer.config == *session.config() => session.set_routes(peer.routes),
                    Some(peer) => return Ok(transition(session.config(), &peer.config)),
                },
                written = writer.write(session.output()), if !session.output().is_empty() => {
                    session.consume_output(transferred(written)?);
                }
                read = reader.read_buf(&mut buffer) => {
                    transferred(read)?;
                    session.receive(&buffer, Instant::now())?;
                    buffer.clear();
                    sleep(READ_PAUSE).await;
                }
                () = sleep_until(deadline.into()) => {}
            }
        }
    }

    fn report(&self, mut status: Status) {
        self.statuses.send_if_modified(|all| {
            // After a removal, the name may belong to another task.
            let is_current = self.desired.has_changed().is_ok();
            let Some(old) = all.get_mut(&self.name).filter(|_| is_current) else {
                return false;
            };
            status.established_total = old.established_total;
            if *old == status {
                return false;
            }
            if let Some(error) = &status.error {
                tracing::warn!(peer = self.name, %error, "BGP session is down");
            } else if status.state == State::Established && old.state != State::Established {
                status.established_total += 1;
                tracing::info!(
                    peer = self.name,
                    routes = status.announced,
                    "BGP session established"
                );
            }
            *old = status;
            true
        });
    }
}

/// Routes may outlast a change of settings only if the next session will replace them.
fn transition(old: &Config, new: &Config) -> End {
    let identity = |it: &Config| (it.address, it.local_asn, it.peer_asn, it.router_id);
    if identity(old) == identity(new) && new.restart_time > 0 {
        End::Restart
    } else {
        End::Cease
    }
}

async fn connect(config: &Config) -> Result<TcpStream, Error> {
    let socket = socket(config).map_err(Error::Connect)?;
    if let Some(password) = &config.password {
        sys::set_md5_key(&socket, config.address, password).map_err(Error::Md5)?;
    }
    let Ok(connected) = timeout(CONNECT_TIMEOUT, socket.connect(config.address)).await else {
        return Err(Error::ConnectTimeout {
            has_password: config.password.is_some(),
        });
    };
    let stream = connected.map_err(Error::Connect)?;
    // The send hold timer (RFC 9687). Only the kernel sees that buffered data makes no progress.
    let hold_time = Duration::from_secs(config.hold_time.into());
    SockRef::from(&stream)
        .set_tcp_user_timeout(Some(hold_time))
        .map_err(Error::Connect)?;
    Ok(stream)
}

fn socket(config: &Config) -> io::Result<TcpSocket> {
    let socket;
    if config.address.is_ipv4() {
        socket = TcpSocket::new_v4()?;
        SockRef::from(&socket).set_ttl_v4(TTL)?;
        SockRef::from(&socket).set_tos_v4(TRAFFIC_CLASS)?;
    } else {
        socket = TcpSocket::new_v6()?;
        SockRef::from(&socket).set_unicast_hops_v6(TTL)?;
        SockRef::from(&socket).set_tclass_v6(TRAFFIC_CLASS)?;
    }
    socket.set_nodelay(true)?;
    Ok(socket)
}

fn transferred(result: io::Result<usize>) -> Result<usize, Error> {
    match result {
        Ok(0) => Err(Error::Closed),
        Ok(count) => Ok(count),
        Err(error) => Err(match error.kind() {
            ErrorKind::ConnectionReset | ErrorKind::BrokenPipe => Error::Closed,
            ErrorKind::TimedOut => Error::SendTimeout,
            _ => Error::Io(error),
        }),
    }
}

/// Sends a NOTIFICATION and lets the router close first. Closing with unread input would send a RST, on which the
/// router may discard the message.
async fn close(mut stream: TcpStream, bytes: &[u8]) {
    let finish = async {
        stream.write_all(bytes).await?;
        let mut discarded = vec![0; READ_SIZE];
        while stream.read(&mut discarded).await? > 0 {
            sleep(READ_PAUSE).await;
        }
        io::Result::Ok(())
    };
    let _best_effort = timeout(CLOSE_TIMEOUT, finish).await;
}
