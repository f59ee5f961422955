//! Forwarding while upstream nameservers fail.

use parking_lot::Mutex;
use pintle_wait::until;

use super::*;

type Filter = fn(&str) -> bool;

/// A nameserver that records the names of all queries, and responds to those that pass its filter.
struct Flaky {
    address: SocketAddr,
    filter: Mutex<Filter>,
    seen: Mutex<Vec<String>>,
}

impl Flaky {
    fn start(filter: Filter) -> Arc<Self> {
        let socket = bind_udp("127.0.0.1:0".parse().unwrap()).unwrap();
        let server = Arc::new(Self {
            address: socket.local_addr().unwrap(),
            filter: Mutex::new(filter),
            seen: Mutex::default(),
        });
        let own = server.clone();
        tokio::spawn(async move {
            let mut buffer = [0; 512];
            while let Ok((length, client)) = socket.recv_from(&mut buffer).await {
                let response = upstream_answer(&buffer[..length]);
                let name = response.queries[0].name().to_ascii();
                let responds = (*own.filter.lock())(&name);
                own.seen.lock().push(name);
                if responds {
                    socket
                        .send_to(&response.to_vec().unwrap(), client)
                        .await
                        .unwrap();
                }
            }
        });
        server
    }

    fn count(&self, prefix: &str) -> usize {
        let seen = self.seen.lock();
        seen.iter().filter(|it| it.starts_with(prefix)).count()
    }
}

async fn resolve(running: &Running, name: &str) -> ResponseCode {
    let response = ask_udp(running.address, &question(name, RecordType::A, None)).await;
    response.metadata.response_code
}

#[tokio::test]
async fn a_silent_server_is_skipped_until_it_responds_again() {
    let (first, second) = (Flaky::start(|_| false), Flaky::start(|_| true));
    let running = start(vec![first.address, second.address]).await;
    assert_eq!(resolve(&running, "early.").await, ResponseCode::NXDomain);
    let problem = [format!("{} is down: timed out", first.address)];
    until(|| running.handle.upstream_problems() == problem).await;
    for number in 0..20 {
        resolve(&running, &format!("skipped{number}.")).await;
    }
    assert_eq!(second.count("skipped"), 20);
    assert!(first.count("skipped") < 5, "only health checks");

    *first.filter.lock() = |name| name != ".";
    until(|| running.handle.upstream_problems().is_empty()).await;
    resolve(&running, "late.").await;
    assert_eq!([first.count("late"), second.count("late")], [1, 0]);
}

#[tokio::test]
async fn a_name_that_times_out_does_not_demote_the_server() {
    let (first, second) = (Flaky::start(|name| name != "lame."), Flaky::start(|_| true));
    let running = start(vec![first.address, second.address]).await;
    for _ in 0..3 {
        resolve(&running, "lame.").await;
        assert_eq!(running.handle.upstream_problems(), [""; 0]);
    }
    resolve(&running, "printer.lan.").await;
    assert_eq!([first.count("printer"), second.count("printer")], [1, 0]);
}

#[tokio::test]
async fn the_only_server_is_tried_while_it_is_down() {
    let only = Flaky::start(|_| false);
    let running = start(vec![only.address]).await;
    assert_eq!(resolve(&running, "early.").await, ResponseCode::ServFail);
    until(|| running.handle.upstream_problems().len() == 1).await;
    *only.filter.lock() = |name| name == "late.";
    assert_eq!(resolve(&running, "late.").await, ResponseCode::NXDomain);
}

#[tokio::test]
async fn a_resolver_that_forwards_back_causes_no_storm() {
    let resolver = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let running = start(vec![resolver.local_addr().unwrap()]).await;
    let reflect = async {
        let mut buffer = [0; 512];
        for _ in 0..50 {
            let length = resolver.recv(&mut buffer).await.unwrap();
            resolver
                .send_to(&buffer[..length], running.address)
                .await
                .unwrap();
        }
    };
    tokio::select! {
        code = resolve(&running, "loop.") => assert_eq!(code, ResponseCode::ServFail),
        () = reflect => panic!("one query became fifty"),
    }
}

#[tokio::test]
async fn a_response_still_counts_after_the_next_server_was_queried() {
    let slow = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let silent = Flaky::start(|_| false);
    let running = start(vec![slow.local_addr().unwrap(), silent.address]).await;
    let respond_once = async {
        let mut buffer = [0; 512];
        let (length, client) = slow.recv_from(&mut buffer).await.unwrap();
        until(|| silent.count("slow") > 0).await;
        let response = upstream_answer(&buffer[..length]).to_vec().unwrap();
        slow.send_to(&response, client).await.unwrap();
    };
    let (code, ()) = tokio::join!(resolve(&running, "slow."), respond_once);
    assert_eq!(code, ResponseCode::NXDomain);
}
