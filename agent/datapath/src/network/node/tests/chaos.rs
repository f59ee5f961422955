//! Endpoints that come and go a thousand times a second while clients ask for their Service.

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex as StdMutex};
use std::time::Instant;

use pintle_ebpf_abi::map;

use super::*;
use crate::observe::LiveMaps;

/// How long each endpoint change may take to be known to all clients.
const PATIENCE: Duration = Duration::from_millis(100);
const CHANGE: Duration = Duration::from_millis(1);
const ENDPOINTS: usize = 5;
const CLIENTS: usize = 2;
const SERVICE: Ipv4Addr = Ipv4Addr::new(10, 96, 0, 80);

/// When each endpoint went; one that is there has no entry.
type Gone = Arc<StdMutex<HashMap<Ipv4Addr, Instant>>>;

/// For so long. `PINTLE_CHAOS_SECONDS` says another time than that of the usual run.
fn duration() -> Duration {
    let given = std::env::var("PINTLE_CHAOS_SECONDS").ok();
    let seconds = given.and_then(|seconds| seconds.parse().ok());
    Duration::from_secs(seconds.unwrap_or(10))
}

/// The Service with these endpoints, over both protocols.
fn changes(endpoints: &[Ipv4Addr]) -> ClusterChange {
    let ports = [("tcp", 80, "TCP"), ("udp", 80, "UDP")];
    let ready = |address: &Ipv4Addr| endpoint(&address.to_string(), true, true, false);
    slice("web", &ports, endpoints.iter().map(ready).collect())
}

/// Asks for the Service until it is to stop. Who answers must not have been gone for long when it was asked.
fn ask(client: &Namespace, gone: &Gone, stop: &Arc<AtomicBool>, asked: &Arc<AtomicUsize>) {
    let (gone, stop, asked) = (gone.clone(), stop.clone(), asked.clone());
    client
        .run(move || {
            thread::spawn(move || {
                let open = || {
                    let socket = UdpSocket::bind(("0.0.0.0", 0)).unwrap();
                    socket.set_read_timeout(Some(PATIENCE)).unwrap();
                    socket
                };
                let mut datagrams = open();
                let check = |begun: Instant, answer: &str| {
                    let endpoint: Ipv4Addr = answer.parse().unwrap();
                    let since = gone.lock().unwrap().get(&endpoint).copied();
                    let age = since.and_then(|since| begun.checked_duration_since(since));
                    assert!(
                        age.is_none_or(|age| age < PATIENCE),
                        "{endpoint} was asked {age:?} after it had gone"
                    );
                    asked.fetch_add(1, Ordering::Relaxed);
                };
                while !stop.load(Ordering::Relaxed) {
                    let begun = Instant::now();
                    let mut answer = String::new();
                    let stream = TcpStream::connect((SERVICE, 80));
                    if stream
                        .and_then(|mut it| it.read_to_string(&mut answer))
                        .is_ok()
                    {
                        check(begun, &answer);
                    }
                    let begun = Instant::now();
                    let mut answer = [0; 32];
                    if datagrams.send_to(b"hi", (SERVICE, 80)).is_ok()
                        && let Ok((length, _)) = datagrams.recv_from(&mut answer)
                    {
                        check(begun, &String::from_utf8_lossy(&answer[..length]));
                    } else {
                        // The Service had no endpoint. A late response must not pass for the next one.
                        datagrams = open();
                    }
                }
            })
        })
        .join()
        .unwrap();
}

impl Namespace {
    /// Answers with its own address.
    fn say(&self, own: Ipv4Addr) {
        self.run(move || {
            let any = (Ipv4Addr::UNSPECIFIED, 80);
            let (listener, socket) = (
                TcpListener::bind(any).unwrap(),
                UdpSocket::bind(any).unwrap(),
            );
            let text = own.to_string();
            thread::spawn(move || {
                while let Ok((mut stream, _)) = listener.accept() {
                    // The client may have gone.
                    drop(stream.write_all(text.as_bytes()));
                }
            });
            let text = own.to_string();
            thread::spawn(move || {
                while let Ok((_, from)) = socket.recv_from(&mut [0; 8]) {
                    drop(socket.send_to(text.as_bytes(), from));
                }
            });
        });
    }
}

#[test]
fn nobody_is_sent_to_endpoints_that_are_gone_however_fast_they_come_and_go() {
    if !is_root() {
        return;
    }
    let Some(test) = TestNode::new("chaos") else {
        return;
    };
    let state = tempfile::tempdir().unwrap();
    let host = Namespace::new();
    let (data_path, node) = build_with_data_path(&host, state.path(), &test);
    let pods: Vec<(Namespace, Ipv4Addr)> = (0..ENDPOINTS + CLIENTS)
        .map(|at| {
            let pod = Namespace::new();
            let address = attach(&host, &node, &format!("uid-{at}"), &pod);
            pod.say(address);
            (pod, address)
        })
        .collect();
    let (endpoints, clients) = pods.split_at(ENDPOINTS);
    let addresses: Vec<Ipv4Addr> = endpoints.iter().map(|(_, address)| *address).collect();
    let mut services = test.synchroniser(data_path.clone());
    let ports = [("tcp", 80, "TCP"), ("udp", 80, "UDP")];
    let known = service("web", &SERVICE.to_string(), &ports);
    let first = vec![known, changes(&addresses), ClusterChange::Synced];
    assert_eq!(services.apply(first).problem, None);

    let gone = Gone::default();
    let (stop, asked) = (
        Arc::new(AtomicBool::new(false)),
        Arc::new(AtomicUsize::new(0)),
    );
    let mut count = 0_u32;
    thread::scope(|scope| {
        for (client, _) in clients {
            let (gone, stop, asked) = (&gone, &stop, &asked);
            scope.spawn(move || ask(client, gone, stop, asked));
        }
        let begun = Instant::now();
        let mut there = addresses.clone();
        let mut chance = 1_u64;
        while begun.elapsed() < duration() {
            chance = pintle_ebpf_abi::mix(chance);
            let one = addresses[usize::try_from(chance % ENDPOINTS as u64).unwrap()];
            let left = there.len();
            there.retain(|own| *own != one);
            let has_gone = there.len() < left;
            if !has_gone {
                gone.lock().unwrap().remove(&one);
                there.push(one);
            }
            assert_eq!(services.apply([changes(&there)]).problem, None);
            if has_gone {
                gone.lock().unwrap().insert(one, Instant::now());
            }
            count += 1;
            if let Some(early) = (CHANGE * count).checked_sub(begun.elapsed()) {
                thread::sleep(early);
            }
        }
        stop.store(true, Ordering::Relaxed);
    });
    let asked = asked.load(Ordering::Relaxed);
    tracing::info!(count, asked, "changes and answers");
    assert!(asked > 100, "{asked} answers");

    // Nothing is left of it.
    let nothing = ClusterChange::Service("default/web".to_owned(), None);
    let slice = ClusterChange::EndpointSlice("default/web-1".to_owned(), None);
    assert_eq!(services.apply([nothing, slice]).problem, None);
    let maps = LiveMaps::open(&test.config().bpffs_dir).unwrap();
    let left = maps.usage().unwrap().into_iter().filter(|usage| {
        let name = usage.map.as_str();
        let of_services = [map::FRONTENDS, map::BACKENDS, map::PLACES, map::SERVICES];
        of_services.contains(&name) || name == map::UDP_FLOWS
    });
    let left: Vec<_> = left.filter(|map| map.entries > 0).collect();
    assert!(left.is_empty(), "{left:?}");
}
