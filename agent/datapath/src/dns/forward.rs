//! Names outside the cluster: asked of the host's servers, and remembered.
//!
//! Owns the cache. Watches the servers' answers; changes nothing else.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use hickory_proto::op::{Message, Query};
use hickory_proto::rr::{LowerName, RData, RecordType};
use parking_lot::Mutex;
use tokio::sync::OnceCell;
use tokio::time::Instant;

use super::exchange::is_final;
use super::resolv::Upstreams;

/// Each server is asked so often before the client is told.
const ROUNDS: usize = 2;
/// When the next server is queried too. The first final response wins.
const NEXT_AFTER: Duration = Duration::from_secs(2);
/// Distinct queries in flight, each of which holds up to three sockets. kubeadm gives CoreDNS the same limit.
const MAX_IN_FLIGHT: usize = 1_000;
/// Nothing is remembered longer.
const LONGEST: u32 = 30;
/// Answers remembered at most.
const CACHE_SIZE: usize = 10_000;
/// Each stub domain has this fraction of both limits to itself, so that a silent one delays no other name.
const STUB_DIVISOR: usize = 4;

/// Why a name could not be resolved.
#[derive(Clone, Debug, thiserror::Error)]
pub(super) enum ForwardError {
    #[error("no upstream nameservers configured")]
    NoServers,
    #[error("no upstream nameserver responded")]
    NoAnswer,
    #[error("too many upstream queries in flight")]
    Overloaded,
}

type Outcome = Arc<OnceCell<Result<Message, ForwardError>>>;

/// Asks the host's servers.
#[derive(Debug)]
pub(super) struct Forwarder {
    pub(super) upstreams: Arc<Upstreams>,
    max_in_flight: usize,
    cache_size: usize,
    /// Equal queries share one exchange. That also ends a loop through a resolver that forwards to this server.
    in_flight: Mutex<HashMap<Key, Outcome>>,
    cache: Mutex<HashMap<Key, Entry>>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Key {
    name: LowerName,
    kind: RecordType,
    dnssec: bool,
}

#[derive(Debug)]
struct Entry {
    message: Message,
    stored: Instant,
    lifetime: u32,
}

impl Forwarder {
    pub(super) fn new(upstreams: Arc<Upstreams>) -> Self {
        Self {
            upstreams,
            max_in_flight: MAX_IN_FLIGHT,
            cache_size: CACHE_SIZE,
            in_flight: Mutex::default(),
            cache: Mutex::new(HashMap::new()),
        }
    }

    pub(super) fn of_stub_domain(servers: Upstreams) -> Self {
        Self {
            max_in_flight: MAX_IN_FLIGHT / STUB_DIVISOR,
            cache_size: CACHE_SIZE / STUB_DIVISOR,
            ..Self::new(Arc::new(servers))
        }
    }

    /// The answer to a question, from the cache or from the first server that has one.
    pub(super) async fn resolve(
        &self,
        query: &Query,
        dnssec: bool,
    ) -> Result<Message, ForwardError> {
        let key = Key {
            name: LowerName::new(query.name()),
            kind: query.query_type(),
            dnssec,
        };
        if let Some(message) = self.cached(&key) {
            return Ok(message);
        }
        let outcome = {
            let mut in_flight = self.in_flight.lock();
            if in_flight.len() >= self.max_in_flight && !in_flight.contains_key(&key) {
                return Err(ForwardError::Overloaded);
            }
            in_flight.entry(key.clone()).or_default().clone()
        };
        let exchange = || async {
            let result = self.ask(query, dnssec).await;
            if let Ok(message) = &result {
                self.remember(key.clone(), message);
            }
            self.in_flight.lock().remove(&key);
            result
        };
        // Boxed, so that queries for cluster names do not carry this future.
        Box::pin(outcome.get_or_init(exchange)).await.clone()
    }

    fn cached(&self, key: &Key) -> Option<Message> {
        let cache = self.cache.lock();
        let entry = cache.get(key)?;
        let age = u32::try_from(entry.stored.elapsed().as_secs()).unwrap_or(u32::MAX);
        if age >= entry.lifetime {
            return None;
        }
        let mut message = entry.message.clone();
        let sections = [
            &mut message.answers,
            &mut message.authorities,
            &mut message.additionals,
        ];
        for record in sections.into_iter().flatten() {
            record.ttl = record.ttl.saturating_sub(age);
        }
        Some(message)
    }

    fn remember(&self, key: Key, message: &Message) {
        let Some(lifetime) = lifetime(message) else {
            return;
        };
        let mut cache = self.cache.lock();
        if cache.len() >= self.cache_size {
            let now = Instant::now();
            cache
                .retain(|_, entry| now - entry.stored < Duration::from_secs(entry.lifetime.into()));
            // With less room, the next few responses would each walk the cache again.
            if cache.len() > self.cache_size - self.cache_size / 8 {
                cache.clear();
            }
        }
        cache.insert(
            key,
            Entry {
                message: message.clone(),
                stored: Instant::now(),
                lifetime,
            },
        );
    }

    async fn ask(&self, query: &Query, dnssec: bool) -> Result<Message, ForwardError> {
        let servers = self.upstreams.servers();
        if servers.is_empty() {
            return Err(ForwardError::NoServers);
        }
        let (mut pending, mut refusal) = (FuturesUnordered::new(), None);
        for round in 1..=ROUNDS {
            let (down, mut order): (Vec<_>, Vec<_>) =
                servers.iter().partition(|server| server.skips(query));
            if round == ROUNDS {
                order.extend(down);
            }
            for server in order {
                pending.push(server.query(query, dnssec));
                match pintle_progress::timeout(NEXT_AFTER, pending.next()).await {
                    Ok(Some(Ok(message))) if is_final(message.metadata.response_code) => {
                        return Ok(message);
                    }
                    Ok(Some(Ok(message))) => refusal = Some(message),
                    Ok(_logged) => {}
                    Err(_overdue) => server.suspect(query),
                }
            }
            // A server that answers with a failure will do so again.
            if refusal.is_some() {
                break;
            }
        }
        while let Some(late) = pending.next().await {
            match late {
                Ok(message) if is_final(message.metadata.response_code) => return Ok(message),
                Ok(message) => refusal = Some(message),
                Err(_logged) => {}
            }
        }
        refusal.ok_or(ForwardError::NoAnswer)
    }
}

/// Seconds for which an answer may be remembered.
fn lifetime(message: &Message) -> Option<u32> {
    if !is_final(message.metadata.response_code) || message.metadata.truncation {
        return None;
    }
    let seconds = if message.answers.is_empty() {
        // RFC 2308: the SOA record tells how long a "no" holds; without one it does not.
        message
            .authorities
            .iter()
            .find_map(|record| match &record.data {
                RData::SOA(soa) => Some(soa.minimum.min(record.ttl)),
                _ => None,
            })?
    } else {
        message.answers.iter().map(|record| record.ttl).min()?
    };
    (seconds > 0).then_some(seconds.min(LONGEST))
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use hickory_proto::op::{OpCode, ResponseCode};
    use hickory_proto::rr::rdata::{A, SOA};
    use hickory_proto::rr::{Name, Record};

    use super::*;

    fn name(text: &str) -> Name {
        Name::from_ascii(text).unwrap()
    }

    #[test]
    fn answers_live_as_long_as_their_shortest_record_and_no_longer_than_half_a_minute() {
        let mut message = Message::response(1, OpCode::Query);
        assert_eq!(lifetime(&message), None, "a bare no is not remembered");
        let soa = SOA::new(name("a."), name("b."), 1, 1, 1, 1, 7);
        message.add_authority(Record::from_rdata(name("."), 60, RData::SOA(soa)));
        message.metadata.response_code = ResponseCode::NXDomain;
        assert_eq!(lifetime(&message), Some(7));
        let record = |ttl| Record::from_rdata(name("x."), ttl, RData::A(A(Ipv4Addr::LOCALHOST)));
        message.metadata.response_code = ResponseCode::NoError;
        message.add_answer(record(300));
        assert_eq!(lifetime(&message), Some(30));
        message.add_answer(record(3));
        assert_eq!(lifetime(&message), Some(3));
        message.metadata.response_code = ResponseCode::ServFail;
        assert_eq!(lifetime(&message), None);
    }

    #[tokio::test(start_paused = true)]
    async fn a_full_cache_is_not_walked_for_each_response() {
        let forwarder = Forwarder {
            cache_size: 80,
            ..Forwarder::new(Upstreams::fixed(Vec::new()).into())
        };
        let mut message = Message::response(1, OpCode::Query);
        message.add_answer(Record::from_rdata(
            name("x."),
            30,
            RData::A(A(Ipv4Addr::LOCALHOST)),
        ));
        let mut walks = 0;
        // One entry expires for each that is added.
        for number in 0..800 {
            walks += usize::from(forwarder.cache.lock().len() == 80);
            let key = Key {
                name: LowerName::new(&name(&format!("{number}.example."))),
                kind: RecordType::A,
                dnssec: false,
            };
            forwarder.remember(key, &message);
            tokio::time::advance(Duration::from_secs(30) / 80).await;
        }
        assert_eq!(walks, 9);
    }

    #[tokio::test]
    async fn without_servers_there_is_an_error_at_once() {
        let forwarder = Forwarder::new(Upstreams::fixed(Vec::new()).into());
        let query = Query::query(name("example.com."), RecordType::A);
        let error = forwarder.resolve(&query, false).await.unwrap_err();
        assert!(matches!(error, ForwardError::NoServers));
    }
}
