//! Limits hold on every way to a pod and from it, and cost others nothing.

use std::process::Command;

use super::*;

/// Bytes of a message, far more than a bucket holds at first.
const LONG: usize = 512 << 10;
/// Bits per second: the message takes less than half a second.
const RATE: u64 = 16_000_000;

/// Takes messages until their ends, and says so.
fn swallow(pod: &Namespace) {
    pod.run(|| {
        let listener = TcpListener::bind(("0.0.0.0", 90)).unwrap();
        thread::spawn(move || {
            while let Ok((mut stream, _)) = listener.accept() {
                let taken = io::copy(&mut stream, &mut io::sink());
                if taken.and_then(|_| stream.write_all(b"all")).is_err() {
                    return;
                }
            }
        });
    });
}

fn send(from: &Namespace, to: Ipv4Addr) {
    from.run(move || {
        let mut stream = TcpStream::connect((to, 90)).unwrap();
        stream.write_all(&vec![0; LONG]).unwrap();
        stream.shutdown(std::net::Shutdown::Write).unwrap();
        let mut answer = String::new();
        stream.read_to_string(&mut answer).unwrap();
        assert_eq!(answer, "all");
    });
}

/// Bytes that left by an interface with a limit, and how often some had to wait; `None`: no limit.
fn waited(at: &Namespace, interface: &str) -> Option<(usize, usize)> {
    let interface = interface.to_owned();
    let shown = at.run(move || {
        let mut tc = Command::new("tc");
        let out = tc.args(["-s", "qdisc", "show", "dev", &interface]).output();
        String::from_utf8(out.unwrap().stdout).unwrap()
    });
    let (_, bucket) = shown.split_once("qdisc tbf")?;
    let number = |after: &str| -> usize {
        let (_, rest) = bucket.split_once(after).unwrap();
        let end = rest.find(|letter: char| !letter.is_ascii_digit());
        rest[..end.unwrap()].parse().unwrap()
    };
    Some((number("Sent "), number("overlimits ")))
}

fn check_limits(name: &str, open: fn(&ServiceConfig) -> Result<DataPath, DataPathError>) {
    if !is_root() {
        return;
    }
    let Some(test) = TestNode::new(name) else {
        return;
    };
    let state = tempfile::tempdir().unwrap();
    let (host, slow, quick) = (Namespace::new(), Namespace::new(), Namespace::new());
    let start = || {
        let config = test.config();
        host.run(move || open(&config).unwrap())
    };
    let data_path = start();
    let node = build(&host, state.path(), Some(data_path.clone()));
    let limits = Bandwidth {
        ingress: Some(RATE),
        egress: Some(RATE),
    };
    let slow_ip = attach_with(&host, &node, "slow", &slow, limits);
    let quick_ip = attach(&host, &node, "quick", &quick);
    for pod in [&slow, &quick] {
        swallow(pod);
    }
    let links = ["slow", "quick"].map(|uid| link_name(INSTANCE, uid));
    let passed = |at: &Namespace, link: &str, before: usize| {
        let (sent, waits) = waited(at, link).expect("a limit");
        assert!(
            sent >= before + LONG && waits > 0,
            "{sent} bytes, {waits} waits"
        );
        sent
    };
    send(&quick, slow_ip);
    let from_pod = passed(&host, &links[0], 0);
    send(&host, slow_ip);
    let from_host = passed(&host, &links[0], from_pod);
    send(&slow, quick_ip);
    passed(&slow, "eth0", 0);
    assert_eq!(waited(&host, &links[1]), None, "no limit");

    // The next agent knows of it.
    drop((node, data_path));
    let data_path = start();
    let node = build(&host, state.path(), Some(data_path));
    send(&quick, slow_ip);
    passed(&host, &links[0], from_host);
    // A sandbox that is made anew may have none.
    attach(&host, &node, "slow", &slow);
    assert_eq!(waited(&host, &links[0]), None);
    assert_eq!(waited(&slow, "eth0"), None);
    send(&quick, slow_ip);
}

#[test]
fn limits_hold_with_tcx() {
    check_limits("bandwidth-tcx", DataPath::open);
}

#[test]
fn limits_hold_with_clsact() {
    check_limits("bandwidth-clsact", DataPath::open_without_tcx);
}
