//! A network that delays, loses, repeats and reorders, and can be cut in either direction.
//!
//! It hears every message, so it also sees who says that it leads.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use pintle_progress::Progress;
use pintle_proto::raft::{Kind, RaftRequest, RaftResponse};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::sync::oneshot;
use tokio::time::sleep;

use super::gate::Gate;
use super::invariants::one_leader::Leaders;
use super::link::Links;
use super::trace::Trace;
use crate::raft::inbox::PeerService;
use crate::raft::message;
use crate::raft::transport::{Lane, Peer, Transport, TransportError};

/// How long who waits for a lost message does.
const LOST: Duration = Duration::from_millis(400);

/// Clones are the same network.
#[derive(Clone)]
pub(super) struct Network {
    state: Arc<Mutex<State>>,
    pub(super) links: Arc<Links>,
    trace: Trace,
}

struct State {
    services: BTreeMap<u64, (Arc<Gate>, PeerService)>,
    /// From, to.
    cut: BTreeSet<(u64, u64)>,
    random: StdRng,
    weather: Weather,
    messages: u64,
    leaders: Leaders,
}

/// How it treats messages.
#[derive(Debug, Clone, Copy)]
pub(super) struct Weather {
    /// Longest delay, one way.
    pub(super) delay: Duration,
    /// Of a thousand messages.
    pub(super) lost: u32,
    /// Of a thousand messages of the protocol.
    pub(super) repeated: u32,
}

impl Default for Weather {
    fn default() -> Self {
        Self {
            delay: Duration::from_millis(2),
            lost: 0,
            repeated: 20,
        }
    }
}

impl Network {
    pub(super) fn new(seed: u64, trace: Trace) -> Self {
        Self {
            state: Arc::new(Mutex::new(State {
                services: BTreeMap::new(),
                cut: BTreeSet::new(),
                random: StdRng::seed_from_u64(seed),
                weather: Weather::default(),
                messages: 0,
                leaders: Leaders::default(),
            })),
            links: Arc::default(),
            trace,
        }
    }

    /// What a member sends through.
    pub(super) fn access(&self, from: u64) -> Access {
        Access {
            network: self.clone(),
            from,
        }
    }

    /// A member listens.
    pub(super) fn serve(&self, id: u64, gate: Arc<Gate>, service: PeerService) {
        self.state.lock().services.insert(id, (gate, service));
    }

    /// A member is gone.
    pub(super) fn silence(&self, id: u64) {
        let gone = self.state.lock().services.remove(&id);
        drop(gone);
    }

    pub(super) fn weather(&self, weather: Weather) {
        self.state.lock().weather = weather;
    }

    /// Messages get lost in this direction.
    pub(super) fn cut(&self, from: u64, to: u64) {
        self.state.lock().cut.insert((from, to));
    }

    /// Nothing is cut any more.
    pub(super) fn heal(&self) {
        self.state.lock().cut.clear();
    }

    /// Whether ever two led in one term.
    pub(super) fn leaders(&self) -> Result<u64, String> {
        self.state.lock().leaders.verdict()
    }

    fn is_cut(&self, from: u64, to: u64) -> bool {
        self.state.lock().cut.contains(&(from, to))
    }

    fn is_connected(&self, from: u64, to: u64) -> bool {
        !self.is_cut(from, to) && self.state.lock().services.contains_key(&to)
    }

    fn pause(&self) -> Duration {
        let mut state = self.state.lock();
        let longest = state.weather.delay;
        state.random.random_range(Duration::ZERO..=longest)
    }

    fn chance(&self, of: impl Fn(&Weather) -> u32) -> bool {
        let mut state = self.state.lock();
        let of = of(&state.weather);
        state.random.random_range(0..1000) < of
    }

    fn number(&self) -> u64 {
        let mut state = self.state.lock();
        state.messages += 1;
        state.messages
    }

    fn overhear(&self, request: &RaftRequest) {
        if request.kind() == Kind::Append
            && let Ok(append) = message::decode_append(request.body.clone())
        {
            let leader = append.vote.leader_id();
            let (term, node) = (leader.term, leader.voted_for.unwrap_or_default());
            self.state.lock().leaders.heard(term, node);
        }
    }
}

/// One member's access to it.
pub(super) struct Access {
    network: Network,
    from: u64,
}

impl Transport for Access {
    fn call(
        &self,
        peer: Peer,
        request: RaftRequest,
    ) -> BoxFuture<'static, Result<RaftResponse, TransportError>> {
        carry(self.network.clone(), self.from, peer, request).boxed()
    }

    fn bulk(&self) -> Progress {
        self.network.links.bulk(self.from)
    }
}

async fn carry(
    network: Network,
    from: u64,
    peer: Peer,
    request: RaftRequest,
) -> Result<RaftResponse, TransportError> {
    network.overhear(&request);
    let (kind, number, to) = (request.kind(), network.number(), peer.id);
    let trace = &network.trace;
    trace.note(format_args!(
        "{from} -> {to} #{number} {kind:?}, {} bytes",
        request.body.len()
    ));
    let (links, lane) = (&network.links, Lane::of(&request));
    // Without a connection nothing is sent.
    if network.is_connected(from, to) {
        links.send(from, to, lane, request.body.len()).await;
    }
    sleep(network.pause() + links.one_way()).await;
    if network.is_cut(from, to) {
        sleep(LOST).await;
        return Err(TransportError::unsent(&peer, "the network is cut"));
    }
    if network.chance(|weather| weather.lost) {
        sleep(LOST).await;
        return Err(TransportError::unanswered(&peer, "the message was lost"));
    }
    let protocol = matches!(
        kind,
        Kind::Append | Kind::Heartbeat | Kind::Vote | Kind::PreVote | Kind::Snapshot
    );
    if protocol && network.chance(|weather| weather.repeated) {
        let late = network.pause() * 10;
        let (network, request) = (network.clone(), request.clone());
        // It is on its way, whatever becomes of who sent it.
        drop(tokio::spawn(async move {
            sleep(late).await;
            network
                .trace
                .note(format_args!("{to} gets #{number} again"));
            if let Some(answer) = network.deliver(to, request) {
                drop(answer.await);
            }
        }));
    }
    let Some(answer) = network.deliver(to, request) else {
        return Err(TransportError::unsent(&peer, "the member is down"));
    };
    let Ok(answer) = answer.await else {
        return Err(TransportError::unanswered(&peer, "the member went down"));
    };
    trace.note(format_args!(
        "{to} => {from} #{number} {}, {} bytes",
        answer.refusal.as_ref().map_or("", |refusal| &*refusal.text),
        answer.body.len()
    ));
    links.send(to, from, lane, answer.body.len()).await;
    sleep(network.pause() + links.one_way()).await;
    if network.is_cut(to, from) || network.chance(|weather| weather.lost) {
        sleep(LOST).await;
        return Err(TransportError::unanswered(&peer, "the answer was lost"));
    }
    Ok(answer)
}

impl Network {
    /// Hands a message to a member, which answers in its own time or never.
    fn deliver(&self, to: u64, request: RaftRequest) -> Option<oneshot::Receiver<RaftResponse>> {
        let (gate, service) = self.state.lock().services.get(&to).cloned()?;
        let (answer, answered) = oneshot::channel();
        gate.spawn(async move {
            let response = service.handle(request).await;
            // Who gave up waiting gets no answer.
            drop(answer.send(response));
        });
        Some(answered)
    }
}
