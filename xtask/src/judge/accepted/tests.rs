//! What the rules accept, and what they must not.

use std::time::Duration;

use super::super::event::Outcomes;
use super::super::generate;
use super::super::history::{Client, Condition, Family, History, Node, Setting};
use super::*;

const TARGET: Target = Target::NodePort(0, Node::A);
const BACKEND: Host = Host::Pod(Node::A);
const NODE: Peer = Peer::Host(Host::Node(Node::A));

fn served(at: Host, from: Peer) -> Vec<Event> {
    vec![
        Event::Connected(0, Peer::Target(TARGET)),
        Event::Request {
            at,
            port: Port::Backend,
            from,
            bytes: 0,
        },
    ]
}

/// The rules for an outside client that connects again after its Service got an endpoint.
fn rules(outcomes: Outcomes) -> Option<Vec<&'static str>> {
    let client = Client {
        host: Host::Outside(0),
        port: Port::Fixed,
        target: TARGET,
        connects: true,
    };
    let steps = vec![
        Step::Open(0, client),
        Step::Change(Change::Service(0, Vec::new())),
        Step::Change(Change::Endpoints(0, vec![(BACKEND, Condition::Ready)])),
    ];
    let record = |(step, at): (&Step, u64)| Record {
        step: step.clone(),
        at: Duration::from_secs(at),
        client: step.socket().map(|_| client),
        outcomes: Outcomes::default(),
        accepted: Vec::new(),
    };
    let mut last = Record {
        outcomes,
        ..record((&steps[0], 9))
    };
    let trace = Trace {
        records: steps.iter().zip(0..).map(record).collect(),
        history: History {
            seed: 0,
            protocol: Protocol::Tcp,
            family: Family::V4,
            steps,
        },
        differs: false,
    };
    explain(&trace, &mut last).map(|_| last.accepted)
}

#[test]
fn a_rule_excuses_the_reference_but_not_the_same_outcome_in_pintle() {
    let right = served(BACKEND, Peer::Client);
    for (worse, name) in [
        (served(BACKEND, NODE), "no-snat"),
        (vec![Event::NoAnswer], "stale-conntrack"),
        (served(Host::Pod(Node::B), NODE), "stale-conntrack"),
    ] {
        assert_eq!(rules([worse.clone(), right.clone()]), Some(vec![name]));
        assert_eq!(rules([right.clone(), worse]), None);
    }
}

#[test]
fn a_fault_of_the_reference_does_not_excuse_one_of_pintle() {
    assert_eq!(
        rules([vec![Event::NoAnswer], served(Host::Pod(Node::B), NODE)]),
        None
    );
}

/// The history of a seed as if the first eligible endpoint had served each request, in both clusters.
fn as_if_played(seed: u64) -> Trace {
    let history = generate::history(seed);
    let mut trace = Trace {
        history: history.clone(),
        records: Vec::new(),
        differs: false,
    };
    let (mut clients, mut at) = ([None; 3], Duration::ZERO);
    for step in history.steps {
        match step {
            Step::Open(socket, client) => clients[usize::from(socket)] = Some(client),
            Step::On(socket, Action::Retarget(target)) => {
                let client = &mut clients[usize::from(socket)];
                *client = client.map(|client| Client { target, ..client });
            }
            Step::Idle(seconds) => at += Duration::from_secs(seconds),
            _ => {}
        }
        at += Duration::from_millis(100);
        let client = step
            .socket()
            .and_then(|socket| clients[usize::from(socket)]);
        let mut record = Record {
            step,
            at,
            client,
            outcomes: Outcomes::default(),
            accepted: Vec::new(),
        };
        let case = client.map(|client| Case {
            trace: &trace,
            record: &record,
            client,
        });
        if let Some(&host) = case
            .filter(Case::is_request)
            .map_or_default(|case| case.eligible())
            .first()
        {
            record.outcomes = [(); 2].map(|()| served(host, Peer::Client));
            record
                .accepted
                .extend(seed.is_multiple_of(2).then_some(choice::FIRST));
        }
        trace.records.push(record);
    }
    trace
}

#[test]
fn no_rule_accepts_a_request_that_reaches_a_stranger() {
    let stranger = served(Host::Outside(0), Peer::Client);
    for mut trace in (0..500).map(as_if_played) {
        while let Some(mut record) = trace.records.pop() {
            let Some(client) = record.client else {
                continue;
            };
            for reference in [record.outcomes[REFERENCE].clone(), Vec::new()] {
                record.outcomes = [reference, stranger.clone()];
                let case = Case {
                    trace: &trace,
                    record: &record,
                    client,
                };
                let rule = RULES.iter().find(|rule| (rule.applies)(&case));
                assert_eq!(rule.map(|rule| rule.name), None, "{trace}{:?}", record.step);
            }
        }
    }
}

#[test]
fn a_history_goes_on_after_a_choice_and_holds_pintle_to_its_affinity() {
    let [first, second] = [Node::A, Node::B].map(Host::Pod);
    let client = Client {
        host: Host::Outside(0),
        port: Port::Any,
        target: TARGET,
        connects: true,
    };
    let mut trace = Trace {
        records: Vec::new(),
        ..as_if_played(0)
    };
    trace.history.protocol = Protocol::Tcp;
    let mut play = |step: Step, hosts: Option<[Host; 2]>| {
        let mut record = Record {
            client: step.socket().map(|_| client),
            step,
            at: Duration::from_secs(trace.records.len() as u64),
            outcomes: hosts.map_or_default(|hosts| hosts.map(|host| served(host, NODE))),
            accepted: Vec::new(),
        };
        let sequel = explain(&trace, &mut record);
        trace.records.push(record);
        sequel
    };
    let endpoints = vec![(first, Condition::Ready), (second, Condition::Ready)];
    play(
        Step::Change(Change::Service(0, vec![Setting::Affinity])),
        None,
    );
    play(Step::Change(Change::Endpoints(0, endpoints)), None);
    for socket in 0..2 {
        assert_eq!(
            play(Step::Open(socket, client), Some([first, second])),
            Some(Sequel::Continue)
        );
    }
    assert_eq!(play(Step::Open(2, client), Some([second, first])), None);
}

#[test]
fn a_late_datagram_to_a_node_port_keeps_the_address_of_its_server() {
    let server = Host::Outside(1);
    let mut trace = as_if_played(0);
    trace.records.clear();
    trace.history.protocol = Protocol::Udp;
    let rules = |port, seen| {
        let request = |from| Event::Request {
            at: BACKEND,
            port: Port::Backend,
            from,
            bytes: 16,
        };
        let mut record = Record {
            step: Step::On(0, Action::Send(End::Server, Shape::Small)),
            at: Duration::from_secs(128),
            client: Some(Client {
                host: Host::Node(Node::A),
                port,
                target: Target::Direct(server),
                connects: false,
            }),
            outcomes: [vec![request(NODE)], vec![request(Peer::Host(seen))]],
            accepted: Vec::new(),
        };
        explain(&trace, &mut record).map(|_| record.accepted)
    };
    assert_eq!(rules(Port::Node(0), server), Some(vec!["no-snat"]));
    assert_eq!(rules(Port::Node(0), Host::Outside(0)), None);
    assert_eq!(rules(Port::High, server), None);
}
