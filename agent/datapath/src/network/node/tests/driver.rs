//! Clients outside whose connections go on to another machine, from within the uplink's driver.

use std::process::Command;

use super::ipv6::{FAR_6, NEAR_6, both};
use super::uplink::{FAR, NEAR, NODE_PORT, ip, link};
use super::*;
use crate::links::{HostLinks, XdpMode};
use crate::service::testing::Synchroniser;
use crate::service::{ServiceStatus, Uplink, xdp_check};

/// Enough for many full packets.
const LONG: usize = 1 << 18;

/// Sets what an interface does by itself.
fn set_features(machine: &Namespace, interface: &'static str, words: &'static str) {
    machine.run(move || {
        let mut ethtool = Command::new("ethtool");
        ethtool.args(["-K", interface]).args(words.split(' '));
        let out = ethtool
            .output()
            .expect("ethtool; `cargo xtask setup` installs it");
        assert!(
            out.status.success(),
            "{words}: {}",
            String::from_utf8_lossy(&out.stderr)
        );
    });
}

/// Sends back what comes.
fn echo(machine: &Namespace) {
    machine.run(|| {
        let listener = TcpListener::bind("[::]:80").unwrap();
        thread::spawn(move || {
            while let Ok((stream, _)) = listener.accept() {
                thread::spawn(move || {
                    // It ends with the client.
                    drop(io::copy(&mut &stream, &mut &stream));
                });
            }
        });
    });
}

/// Has the node port lead to the machine outside, and answers how clients are served.
fn serve(
    host: &Namespace,
    test: &TestNode,
    config: ServiceConfig,
) -> (Synchroniser, ServiceStatus) {
    let data_path = host.run(move || DataPath::open(&config).unwrap());
    let mut services = test.synchroniser(data_path);
    host.run(move || {
        services.set_uplink(Uplink::of(NEAR.into()));
        let status = services.apply(both(&[FAR], &[FAR_6]));
        (services, status)
    })
}

fn exchange(stream: &mut TcpStream) {
    exchange_bytes(stream, LONG);
}

fn exchange_bytes(stream: &mut TcpStream, length: usize) {
    let sent: Vec<u8> = (0..=250).cycle().take(length).collect();
    let mut reader = stream.try_clone().unwrap();
    let answer = thread::spawn(move || {
        let mut answer = vec![0; length];
        reader.read_exact(&mut answer).map(|()| answer)
    });
    stream.write_all(&sent).unwrap();
    assert!(answer.join().unwrap().unwrap() == sent);
}

#[test]
fn connections_go_on_from_the_driver() {
    if !is_root() {
        return;
    }
    let Some(test) = TestNode::new("driver") else {
        return;
    };
    let state = tempfile::tempdir().unwrap();
    let (host, outside) = (Namespace::new(), Namespace::new());
    link(&host, &outside);
    host.run(|| connect_outside(&mut Netlink::open().unwrap(), "uplink", NEAR_6, FAR_6));
    outside.run(|| connect_outside(&mut Netlink::open().unwrap(), "eth0", FAR_6, NEAR_6));
    let _node = build(&host, state.path(), None);
    echo(&outside);
    // As it is made, a veth takes no frames that a program at its other end sends.
    let (services, status) = serve(&host, &test, test.config());
    let how = status.outside.unwrap();
    assert!(how.starts_with("on uplink via TC: the veth peer"), "{how}");
    drop(services);

    set_features(&outside, "eth0", "gro on");
    let (mut services, status) = serve(&host, &test, test.config());
    assert_eq!(status.problem, None);
    assert_eq!(status.outside.as_deref(), Some("on uplink via XDP"));
    let open = |node: IpAddr| {
        outside.run(move || {
            let stream = TcpStream::connect((node, NODE_PORT))?;
            stream.set_read_timeout(Some(WAIT))?;
            io::Result::Ok(stream)
        })
    };
    // The client leaves checksums to its interface, and that to who gets the packets.
    let mut streams = [NEAR.into(), NEAR_6.into()].map(|node| open(node).unwrap());
    streams.iter_mut().for_each(exchange);
    set_features(&outside, "eth0", "tx off");
    streams.iter_mut().for_each(exchange);
    // What the driver remembers of the next machine is soon out of date.
    ip(&outside, "link set eth0 address 02:00:00:00:00:99");
    for far in [
        "neigh replace 192.0.2.2 lladdr 02:00:00:00:00:99 dev uplink",
        "neigh replace 2001:db8::2 lladdr 02:00:00:00:00:99 dev uplink",
    ] {
        ip(&host, far);
    }
    streams.iter_mut().for_each(exchange);
    // Without the programs behind the driver nobody takes new connections, but those there are go on.
    for pin in std::fs::read_dir(test.config().bpffs_dir.join("links")).unwrap() {
        let pin = pin.unwrap().path();
        if pin.to_string_lossy().contains("gress-") {
            std::fs::remove_file(pin).unwrap();
        }
    }
    while open(NEAR.into()).is_ok() {}
    // Few packets: XDP leaves one in 65 536 to TC for its checksum, and now the host would reset the connection.
    for stream in &mut streams {
        exchange_bytes(stream, 1000);
    }
    // A paused program leaves the connection to the host, which resets it.
    host.run(move || services.set_uplink(None));
    assert!(attachment(&test).is_some());
    // A delayed ACK may draw the RST before the write does.
    let sent = streams[0].write_all(b"x");
    let error = sent
        .and_then(|()| streams[0].read_exact(&mut [0]))
        .unwrap_err();
    assert_eq!(error.kind(), ErrorKind::ConnectionReset);
}

#[test]
fn another_program_in_the_driver_is_left_alone() {
    if !is_root() {
        return;
    }
    let Some(test) = TestNode::new("driver-taken") else {
        return;
    };
    let (host, outside) = (Namespace::new(), Namespace::new());
    link(&host, &outside);
    set_features(&outside, "eth0", "gro on");
    let other = ServiceConfig {
        bpffs_dir: test.config().bpffs_dir.join("other"),
        ..test.config()
    };
    let (_other, status) = serve(&host, &test, other);
    assert_eq!(status.outside.as_deref(), Some("on uplink via XDP"));
    let (_services, status) = serve(&host, &test, test.config());
    assert_eq!(status.problem, None);
    assert_eq!(
        status.outside.as_deref(),
        Some("on uplink via TC: another XDP program is attached to it")
    );
}

/// The inode of the pin, which changes with each attachment.
fn attachment(test: &TestNode) -> Option<u64> {
    let pin = test.config().bpffs_dir.join("links/uplink-xdp");
    Some(std::os::unix::fs::MetadataExt::ino(&pin.metadata().ok()?))
}

#[test]
fn the_program_is_attached_once_and_only_off_detaches_it() {
    let Some(test) = TestNode::new("driver-stays") else {
        return;
    };
    let host = pintle_lab::Netns::new().unwrap();
    // A tap supports XDP and is not known to be harmless, like a network card.
    for (name, address) in [("card", NEAR), ("other", FAR)] {
        let lines = format!(
            "tuntap add {name} mode tap\nlink set {name} up\naddress add {address} dev {name}"
        );
        host.ip(&lines).unwrap();
    }
    let start = |setting: &str| {
        let config = ServiceConfig {
            xdp: pintle_yaml::from_str(setting).unwrap(),
            ..test.config()
        };
        let mut services = test.synchroniser(DataPath::open(&config).unwrap());
        services.set_uplink(Uplink::of(NEAR.into()));
        assert_eq!(services.apply([ClusterChange::Synced]).problem, None);
        services
    };
    let node_port = || both(&[Ipv4Addr::new(10, 244, 9, 2)], &[]);
    host.run(|| {
        let how = start("auto").apply(node_port()).outside.unwrap();
        assert!(how.starts_with("on card via TC: XDP may reset"), "{how}");
        let links = HostLinks::read().unwrap();
        let check = xdp_check(XdpMode::Auto, links.with_address(NEAR.into()).unwrap());
        assert!(check.detail.contains("needs `xdp: on`"), "{check:?}");
        assert_eq!(attachment(&test), None);

        let mut services = start("on");
        let first = attachment(&test);
        assert!(first.is_some(), "before any Service");
        assert!(services.apply(node_port()).uses_xdp);
        let own = Uplink::of(NEAR.into());
        let encrypted = own.clone().map(|it| it.guarded(&links, None, false));
        // Holding the links stands in for a kernel that is slow to release them.
        let pins = std::fs::read_dir(test.config().bpffs_dir.join("links")).unwrap();
        let held: Vec<_> = pins
            .map(|it| crate::sys::bpf::obj_get(&it.unwrap().path()))
            .collect();
        for uplink in [None, Uplink::of(FAR.into()), encrypted] {
            let status = services.set_uplink(uplink);
            assert_eq!((status.uses_xdp, status.problem), (false, None));
            let status = services.set_uplink(own.clone());
            assert_eq!((status.uses_xdp, status.problem), (true, None));
            assert_eq!(attachment(&test), first);
        }
        drop((services, held));

        // As after an upgrade from a release without the setting.
        assert!(start("auto").apply([]).uses_xdp);
        assert_eq!(attachment(&test), first);
        assert!(!start("false").apply(node_port()).uses_xdp);
        assert_eq!(attachment(&test), None);
    });
}
