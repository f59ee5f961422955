//! The process that keeps the DNS sockets between two agents. This binary is also that process.
#![expect(clippy::unwrap_used, reason = "a test fails loudly")]

use std::process::ExitCode;
use std::time::Duration;

use hickory_proto::op::{Message, Query};
use hickory_proto::rr::{Name, RecordType};
use libtest_mimic::{Arguments, Trial};
use pintle_datapath::dns::{Dns, DnsConfig, KeeperConfig, release};
use pintle_view::ClusterChange;
use tokio::net::{TcpStream, UdpSocket};
use tokio_util::sync::CancellationToken;

fn main() -> ExitCode {
    let mut args = std::env::args_os().skip(1);
    if args.next().is_some_and(|first| first == "keep-sockets") {
        return pintle_shim::keep(args);
    }
    let trial = Trial::test("keeps_what_is_asked_for_the_next_agent", || {
        // Taking the sockets back needs ptrace access to the other process.
        if pintle_needs::root() {
            tokio::runtime::Runtime::new()?.block_on(keeps_what_is_asked_for_the_next_agent());
        }
        Ok(())
    });
    let mut arguments = Arguments::from_args();
    arguments.test_threads = Some(1);
    libtest_mimic::run(&arguments, vec![trial]).exit_code()
}

async fn keeps_what_is_asked_for_the_next_agent() {
    let dir = tempfile::tempdir().unwrap();
    let keeper = KeeperConfig {
        command: vec!["/proc/self/exe".into(), "keep-sockets".into()],
        file: dir.path().join("dns.pid"),
    };
    let build = |listen| {
        Dns::build(DnsConfig {
            cluster_domain: "cluster.local".to_owned(),
            listen,
            steering: None,
            service_ranges: Vec::new(),
            pod_ranges: Vec::new(),
            upstreams: Some(Vec::new()),
            keeper: Some(keeper.clone()),
        })
    };
    let first = build("127.0.0.1:0".parse().unwrap()).await.unwrap();
    let address = first.address();
    drop(first);
    // Each agent finds the keeper that the one before has only just started.
    for _ in 0..50 {
        drop(build(address).await.unwrap());
    }

    let client = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    client.connect(address).await.unwrap();
    let mut question = Message::query();
    let name = Name::from_ascii("dns-version.cluster.local.").unwrap();
    question.add_query(Query::query(name, RecordType::TXT));
    client.send(&question.to_vec().unwrap()).await.unwrap();
    let connected = TcpStream::connect(address).await;
    assert!(connected.is_ok(), "{connected:?}");

    let next = build(address).await.unwrap();
    next.handle().apply(ClusterChange::Synced);
    let shutdown = CancellationToken::new();
    let running = tokio::spawn(next.run(shutdown.clone()));
    let mut answer = [0; 512];
    let length = client.recv(&mut answer).await.unwrap();
    let answer = Message::from_vec(&answer[..length]).unwrap();
    assert_eq!(answer.answers.len(), 1, "{answer:?}");
    shutdown.cancel();
    running.await.unwrap().unwrap();
    release(&keeper.file);
    // A keeper that was missed would end by itself, after 30 s.
    let is_free = async || std::net::UdpSocket::bind(address).is_ok();
    pintle_wait::within(Duration::from_secs(20), "a free port", is_free).await;
}
