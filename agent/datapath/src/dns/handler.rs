//! One DNS request: from the rules or the zone, or forwarded, and the response written.
//!
//! Watches the zone. Before a response leaves, the data path allows its addresses for the pod, if a ClusterNetworkPolicy
//! accepts the name. Who reacts next: the client.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use hickory_proto::op::{Edns, Metadata, OpCode, Query, ResponseCode};
use hickory_proto::rr::{DNSClass, Name, RecordType};
use hickory_server::net::runtime::Time;
use hickory_server::server::{Request, RequestHandler, ResponseHandler, ResponseInfo};
use hickory_server::zone_handler::MessageResponseBuilder;
use parking_lot::RwLock;
use tokio::sync::watch;
use tokio::time::timeout;

use super::forward::Forwarder;
use super::rules::{Rules, Verdict};
use super::zone::{Answer, Reply, Zone};
use crate::service::DataPath;

/// How long a question about the cluster waits after a start for the Services to be known.
const SYNC_PATIENCE: Duration = Duration::from_secs(3);
/// Largest answer by UDP, whatever the client would take.
const PAYLOAD: u16 = 1_232;
/// What a client without EDNS takes (RFC 1035).
const PLAIN_PAYLOAD: u16 = 512;
/// Aliases followed within the cluster before giving up.
const MAX_ALIASES: usize = 8;
/// Seconds past its TTL for which an address allows new connections. The JVM caches any response this long.
const TTL_GRACE: u32 = 30;
/// The longest TTL that counts for that.
const MAX_TTL: u32 = 86_400;

/// Answers requests.
#[derive(Clone, Debug)]
pub(super) struct Handler {
    zone: Arc<RwLock<Zone>>,
    rules: Arc<RwLock<Rules>>,
    synced: watch::Receiver<bool>,
    forwarder: Arc<Forwarder>,
    data_path: Option<DataPath>,
}

/// A reply, and whether this server is the authority for it.
struct Outcome {
    reply: Reply,
    authoritative: bool,
}

impl Handler {
    pub(super) fn new(
        zone: Arc<RwLock<Zone>>,
        rules: Arc<RwLock<Rules>>,
        synced: watch::Receiver<bool>,
        forwarder: Forwarder,
        data_path: Option<DataPath>,
    ) -> Self {
        Self {
            zone,
            rules,
            synced,
            forwarder: Arc::new(forwarder),
            data_path,
        }
    }

    /// Only the queried name counts: the owner of any other name could put an accepted one into its CNAME chain.
    fn allow(&self, client: IpAddr, name: &Name, reply: &Reply) {
        let data_path = self.data_path.as_ref().filter(|it| it.may_allow_resolved());
        let (Some(data_path), IpAddr::V4(client)) = (data_path, client) else {
            return;
        };
        let records = reply.answers.iter();
        let addresses: Vec<_> = records.clone().filter_map(|it| it.data.ip_addr()).collect();
        if addresses.is_empty() {
            return;
        }
        let ttl = records.map(|it| it.ttl).fold(MAX_TTL, u32::min) + TTL_GRACE;
        if let Err(error) = data_path.allow_resolved(client, &name.to_ascii(), &addresses, ttl) {
            let error = pintle_util::error::chain(&error);
            tracing::warn!(%client, error, "failed to allow the addresses of a domain name");
        }
    }

    /// Answers one question, following aliases to their end: stub resolvers do not.
    async fn answer(&self, query: &Query, dnssec: bool) -> Outcome {
        let (mut aliases, kind) = (Vec::new(), query.query_type());
        let mut name = query.name().clone();
        for _ in 0..MAX_ALIASES {
            let (verdict, original) = self.apply_rules(&mut name, kind);
            let (answer, stub) = match verdict {
                Some(Verdict::Reply(reply)) => (Ok(Answer::Reply(reply)), None),
                Some(Verdict::Delegated(stub)) => (Ok(Answer::Foreign), Some(stub)),
                Some(Verdict::Stub(stub)) => (self.look_up(&name, kind).await, Some(stub)),
                Some(Verdict::Rewrite(_)) | None => (self.look_up(&name, kind).await, None),
            };
            let mut outcome = match answer {
                Err(code) => return failure(code),
                Ok(Answer::Reply(reply)) => Outcome {
                    reply,
                    authoritative: true,
                },
                Ok(Answer::Alias(mut record, target)) => {
                    if let Some(original) = original {
                        record.name = original;
                    }
                    aliases.push(*record);
                    if kind == RecordType::CNAME {
                        return Outcome {
                            reply: Reply {
                                answers: aliases,
                                ..Reply::default()
                            },
                            authoritative: true,
                        };
                    }
                    name = target;
                    continue;
                }
                Ok(Answer::Foreign) => {
                    let forwarder = stub.as_ref().unwrap_or(&self.forwarder);
                    // Signatures do not hold under another name.
                    let dnssec = dnssec && original.is_none();
                    let mut outcome = forward(forwarder, name.clone(), query, dnssec).await;
                    outcome.authoritative = !aliases.is_empty();
                    outcome
                }
            };
            if let Some(original) = original {
                rename(&mut outcome.reply, &name, &original);
            }
            outcome.reply.answers.splice(0..0, aliases);
            return outcome;
        }
        failure(ResponseCode::ServFail)
    }

    /// Rewrites `name` if a rule says so. Returns the verdict on the result, and the name that it replaced.
    fn apply_rules(&self, name: &mut Name, kind: RecordType) -> (Option<Verdict>, Option<Name>) {
        let rules = self.rules.read();
        match rules.find(name, kind, true) {
            Some(Verdict::Rewrite(target)) => {
                let original = std::mem::replace(name, target);
                (rules.find(name, kind, false), Some(original))
            }
            verdict => (verdict, None),
        }
    }

    /// What the zone says, once it is known.
    async fn look_up(&self, name: &Name, kind: RecordType) -> Result<Answer, ResponseCode> {
        let answer = self.zone.read().answer(name, kind);
        if *self.synced.borrow() || answer == Answer::Foreign {
            return Ok(answer);
        }
        let mut synced = self.synced.clone();
        match timeout(SYNC_PATIENCE, synced.wait_for(|synced| *synced)).await {
            Ok(Ok(_)) => {}
            _ => return Err(ResponseCode::ServFail),
        }
        Ok(self.zone.read().answer(name, kind))
    }
}

async fn forward(forwarder: &Forwarder, name: Name, query: &Query, dnssec: bool) -> Outcome {
    let mut question = query.clone();
    question.set_name(name);
    match forwarder.resolve(&question, dnssec).await {
        Ok(message) => Outcome {
            reply: Reply {
                code: message.metadata.response_code,
                answers: message.answers,
                authorities: message.authorities,
                additionals: message.additionals,
            },
            authoritative: false,
        },
        Err(error) => {
            tracing::debug!(name = %question.name(), %error, "failed to resolve name");
            failure(ResponseCode::ServFail)
        }
    }
}

/// Gives the records of a rewrite's target the original name, since glibc discards others.
fn rename(reply: &mut Reply, target: &Name, original: &Name) {
    for record in reply.answers.iter_mut().filter(|it| it.name == *target) {
        record.name.clone_from(original);
    }
    // The authority section is of the target's zone.
    reply.authorities.retain(|it| it.name.zone_of(original));
}

#[async_trait::async_trait]
impl RequestHandler for Handler {
    async fn handle_request<R: ResponseHandler, T: Time>(
        &self,
        request: &Request,
        mut response_handle: R,
    ) -> ResponseInfo {
        let client = request.edns.as_ref();
        let mut edns = Edns::new();
        edns.set_version(0);
        let payload = client.map_or(PLAIN_PAYLOAD, Edns::max_payload);
        edns.set_max_payload(payload.clamp(PLAIN_PAYLOAD, PAYLOAD));
        let dnssec = client.is_some_and(|edns| edns.flags().dnssec_ok);
        edns.set_dnssec_ok(dnssec);

        let outcome = match request.request_info() {
            _ if request.metadata.op_code != OpCode::Query => failure(ResponseCode::NotImp),
            _ if client.is_some_and(|edns| edns.version() > 0) => failure(ResponseCode::BADVERS),
            Err(_) => failure(ResponseCode::FormErr),
            Ok(info) if info.query.query_class() != DNSClass::IN => failure(ResponseCode::Refused),
            Ok(info) => {
                let mut outcome = self.answer(info.query.original(), dnssec).await;
                spread(&mut outcome.reply, request.metadata.id);
                self.allow(
                    request.src().ip(),
                    info.query.original().name(),
                    &outcome.reply,
                );
                outcome
            }
        };

        let mut metadata = Metadata::response_from_request(&request.metadata);
        metadata.response_code = outcome.reply.code;
        metadata.authoritative = outcome.authoritative;
        metadata.recursion_available = true;
        let mut builder = MessageResponseBuilder::from_message_request(request);
        if client.is_some() {
            edns.set_rcode_high(outcome.reply.code.high());
            builder.edns(&edns);
        }
        let reply = &outcome.reply;
        let response = builder.build(
            metadata,
            &reply.answers,
            &reply.authorities,
            [],
            &reply.additionals,
        );
        match response_handle.send_response(response).await {
            Ok(info) => info,
            Err(error) => {
                tracing::debug!(client = %request.src(), %error, "failed to send DNS response");
                let mut metadata = Metadata::response_from_request(&request.metadata);
                metadata.response_code = ResponseCode::ServFail;
                hickory_proto::op::Header {
                    metadata,
                    counts: hickory_proto::op::HeaderCounts::default(),
                }
                .into()
            }
        }
    }
}

fn failure(code: ResponseCode) -> Outcome {
    Outcome {
        reply: Reply {
            code,
            ..Reply::default()
        },
        authoritative: false,
    }
}

/// Turns several addresses of one name so that clients that take the first one spread.
fn spread(reply: &mut Reply, id: u16) {
    let is_one_set = reply
        .answers
        .windows(2)
        .all(|pair| pair[0].name == pair[1].name && pair[0].record_type() == RecordType::A);
    if is_one_set && reply.answers.len() > 1 {
        let turn = usize::from(id) % reply.answers.len();
        reply.answers.rotate_left(turn);
    }
}
