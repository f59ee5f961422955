//! Each topology and fault, observed without a node.

use std::fs;
use std::io::{ErrorKind, Read as _, Write as _};
use std::net::{TcpListener, TcpStream, UdpSocket};
use std::os::fd::OwnedFd;
use std::path::Path;
use std::process::{Child, Command};
use std::thread;
use std::time::{Duration, Instant, SystemTime};

use anyhow::{Result, anyhow};

use crate::command::output;
use crate::{
    CLIENT_CIDR, Flood, Flows, Instance, Lan, Machine, Nic, Pressure, Probe, Relay, Shape, Tunnel,
    Verdict, Wait, root_or_skip,
};

/// How long to wait for something that must not happen.
const SILENCE: Duration = Duration::from_millis(200);

fn with_lan(test: impl FnOnce(&Lan) -> Result<()>) -> Result<()> {
    root_or_skip().map_or(Ok(()), |()| test(&Lan::new()?))
}

fn with_machine(test: impl FnOnce(Machine) -> Result<()>) -> Result<()> {
    let can_run = root_or_skip().filter(|()| pintle_needs::programs(&["perl"]));
    can_run.map_or(Ok(()), |()| test(Machine::new("a")?))
}

#[test]
fn generated_connections_are_valid_and_a_changed_translation_loses_them() -> Result<()> {
    with_lan(|lan| {
        let client = Machine::on(lan, "client", [Nic::new(0, 1)])?;
        let backend = Machine::on(lan, "backend", [Nic::new(0, 2)])?;
        let (clients, backend) = (client.netns(), backend.netns());
        backend.ip(&format!("route add {CLIENT_CIDR} via 198.18.0.1"))?;
        let nft = |line: &str| output(backend.command("nft").arg(line));
        // conntrack checks checksums, flags and sequence numbers.
        nft("add table ip t; \
             add chain ip t in { type filter hook input priority 0; }; \
             add rule ip t in ct state invalid counter; \
             add rule ip t in tcp flags fin ct status assured counter")?;
        let mut flows = Flows::new(clients, std::slice::from_ref(backend), 9000..=9002)?;
        let targets = ["198.18.0.2:9000".parse()?, "198.18.0.2:9001".parse()?];
        assert_eq!(flows.open(&targets, 20)?, 20);
        assert_eq!(flows.churn(&targets, 7)?, 7);
        assert_eq!(flows.count_lost()?, 0);
        let rules = nft("list table ip t")?;
        assert!(rules.contains("invalid counter packets 0 "), "{rules}");
        assert!(rules.contains("assured counter packets 7 "), "{rules}");

        let sink = backend.run(|| UdpSocket::bind(targets[0]))?;
        sink.set_read_timeout(Some(Wait::TIMEOUT))?;
        Flood::new(clients)?.udp(&targets[..1])?;
        assert_eq!(sink.recv(&mut [0; 64])?, 12);

        let rewrite = "add table ip t; \
            add chain ip t out { type filter hook output priority 0; }; \
            add rule ip t out tcp dport 9001 tcp dport set 9002";
        output(client.command("nft").arg(rewrite))?;
        assert_eq!(flows.count_lost()?, 10);
        Ok(())
    })
}

/// Sends a datagram of 1400 bytes, and returns the source address with which it arrives.
fn send(from: &Machine, to: &Machine, address: &str) -> Result<String> {
    let receiver = to.netns().run(|| UdpSocket::bind((address, 0)))?;
    receiver.set_read_timeout(Some(SILENCE))?;
    let sender = from.netns().run(|| UdpSocket::bind("[::]:0"))?;
    sender.send_to(&[0; 1400], receiver.local_addr()?)?;
    Ok(receiver.recv_from(&mut [0])?.1.ip().to_string())
}

fn deliver(from: &Machine, to: &Machine, address: &str) -> Result<String> {
    Wait::default().retry(address, || send(from, to, address))
}

/// Asserts that a datagram is lost, while a later one from `control` to the same address arrives.
#[track_caller]
fn assert_blocked(from: &Machine, to: &Machine, address: &str, control: &Machine) {
    let [probe, control] = [from, control].map(|from| {
        let receiver = to.netns().run(|| UdpSocket::bind((address, 0)).unwrap());
        let sender = from.netns().run(|| UdpSocket::bind("[::]:0").unwrap());
        Probe::one_way(&sender, &receiver)
    });
    assert_eq!(probe.controlled_by(control), Verdict::Blocked, "{address}");
}

fn connect(from: &Machine, to: &Machine, address: &str) -> Result<[TcpStream; 2]> {
    let listener = to.netns().run(|| TcpListener::bind((address, 0)))?;
    let client = from
        .netns()
        .run(|| TcpStream::connect_timeout(&listener.local_addr()?, Probe::timeout()))?;
    Ok([client, listener.accept()?.0])
}

fn shell(machine: &Machine, script: &str) -> Command {
    let mut command = machine.command("sh");
    command.args(["-ec", script]).current_dir(machine.dir());
    command
}

/// Starts a process that keeps appending its time of day to the file that [`ticks`] reads.
fn start_ticking(machine: &Machine) -> Result<Child> {
    let before = ticks(machine).len();
    let script = "$| = 1; while (1) { print time; select undef, undef, undef, 0.02 }";
    let file = fs::File::options()
        .create(true)
        .append(true)
        .open(machine.dir().join("ticks"))?;
    let child = machine
        .command("perl")
        .args(["-le", script])
        .stdout(file)
        .spawn()?;
    Wait::default().until("a tick", || ticks(machine).len() > before)?;
    Ok(child)
}

fn ticks(machine: &Machine) -> Vec<i64> {
    let text = fs::read_to_string(machine.dir().join("ticks")).unwrap_or_default();
    text.lines().flat_map(str::parse).collect()
}

#[test]
fn each_nic_is_on_its_own_link() -> Result<()> {
    with_lan(|lan| {
        let server = Machine::on(lan, "server", [Nic::new(0, 1), Nic::new(1, 1)])?;
        let near = Machine::on(lan, "near", [Nic::new(0, 2)])?;
        let far = Machine::on(lan, "far", [Nic::new(1, 2)])?;
        let control = Machine::on(lan, "control", [Nic::new(1, 3)])?;
        assert_eq!(deliver(&server, &far, "198.18.1.2")?, "198.18.1.1");
        assert_blocked(&near, &far, "198.18.1.2", &control);
        lan.plug("server.1", false)?;
        assert_blocked(&server, &far, "198.18.1.2", &control);
        assert_eq!(deliver(&server, &near, "198.18.0.2")?, "198.18.0.1");
        lan.plug("server.1", true)?;
        deliver(&server, &far, "198.18.1.2")?;
        lan.partition(&["server"], &["far"])?;
        assert_blocked(&server, &far, "198.18.1.2", &control);
        assert_blocked(&far, &server, "198.18.1.1", &control);
        Ok(())
    })
}

#[test]
fn the_router_forwards_both_families_and_reports_a_small_mtu() -> Result<()> {
    with_lan(|lan| {
        lan.route(&[0, 1])?;
        let a = Machine::on(lan, "a", [Nic::dual_stack(0, 1)])?;
        let b = Machine::on(lan, "b", [Nic::dual_stack(1, 2).mtu(1300)])?;
        for address in ["198.18.1.2", "2001:db8:1::2"] {
            deliver(&a, &b, address)?;
            let route = a.netns().ip(&format!("route get {address}"))?;
            assert!(route.contains("mtu 1300"), "{route}");
        }
        Ok(())
    })
}

#[test]
fn packets_are_dropped_in_one_direction_until_healed() -> Result<()> {
    with_lan(|lan| {
        lan.route(&[0, 1])?;
        let a = Machine::on(lan, "a", [Nic::dual_stack(0, 1)])?;
        let b = Machine::on(lan, "b", [Nic::dual_stack(0, 2)])?;
        let c = Machine::on(lan, "c", [Nic::dual_stack(1, 3)])?;
        assert!(lan.drop_packets("a", "misspelled").is_err());
        for (to, bystander, there, back) in [
            (&b, &c, "198.18.0.2", "198.18.0.1"),
            (&b, &c, "2001:db8::2", "2001:db8::1"),
            (&c, &b, "198.18.1.3", "198.18.0.1"),
            (&c, &b, "2001:db8:1::3", "2001:db8::1"),
        ] {
            lan.drop_packets("a", to.name())?;
            deliver(to, &a, back)?;
            deliver(bystander, to, there)?;
            assert_blocked(&a, to, there, bystander);
            lan.heal()?;
            deliver(&a, to, there)?;
        }
        lan.drop_connects("a", "b")?;
        Wait::default().retry("a connection", || connect(&b, &a, "198.18.0.1"))?;
        let listener = b.netns().run(|| TcpListener::bind("198.18.0.2:0"))?;
        let to = listener.local_addr()?;
        let [probe, control] = [&a, &c].map(|it| it.netns().run(|| Probe::tcp(to)));
        assert_eq!(probe.controlled_by(control), Verdict::Blocked);
        Ok(())
    })
}

#[test]
fn mistakes_in_a_topology_are_refused() -> Result<()> {
    with_lan(|lan| {
        let mut a = Machine::on(lan, "a", [Nic::new(0, 11)])?;
        for (name, host, expected) in [
            ("b", 11, "198.18.0.11 of b is already used by \"a\""),
            ("a", 2, "already on the LAN"),
            ("longer-than-a-port", 2, "at most 15 bytes"),
        ] {
            let error = Machine::on(lan, name, [Nic::new(0, host)]).err().unwrap();
            assert!(error.to_string().contains(expected), "{error}");
        }
        Machine::on(lan, "prefix", [Nic::new(0, 1)])?;
        assert!(a.power_off().unwrap_err().to_string().contains("ext4"));
        a.shut_down()?;
        let _successor = Machine::on(lan, "b", [Nic::new(0, 11)])?;
        assert!(a.power_on().is_err());
        lan.plug("b", false)?;
        a.power_on()
    })
}

#[test]
fn a_tunnel_has_no_link_layer() -> Result<()> {
    with_machine(|a| {
        let b = Machine::new("b")?;
        let ends = [(a.netns(), "198.19.0.1/24"), (b.netns(), "198.19.0.2/24")];
        let tunnel = Tunnel::new("vpn0", 1420, ends)?;
        assert_eq!(deliver(&a, &b, "198.19.0.2")?, "198.19.0.1");
        assert_eq!(deliver(&b, &a, "198.19.0.1")?, "198.19.0.2");
        let link = a.netns().ip("link show vpn0")?;
        assert!(
            link.contains("link/none") && link.contains("mtu 1420"),
            "{link}"
        );
        drop(tunnel);
        Wait::default().until("no device", || a.netns().ip("link show vpn0").is_err())
    })
}

#[test]
fn processes_are_paused_and_killed() -> Result<()> {
    with_machine(|machine| {
        let mut child = start_ticking(&machine)?;
        machine.pause(true)?;
        let before = ticks(&machine);
        thread::sleep(SILENCE);
        assert_eq!(ticks(&machine), before);
        machine.pause(false)?;
        Wait::default().until("a tick", || ticks(&machine) != before)?;
        machine.kill()?;
        assert_eq!(child.wait()?.code(), None);
        start_ticking(&machine).map(drop)
    })
}

#[test]
fn pauses_repeat_until_they_are_dropped() -> Result<()> {
    with_machine(|machine| {
        let is_frozen = || {
            let events = fs::read_to_string(machine.cgroup().join("cgroup.events"));
            events.unwrap().contains("frozen 1")
        };
        let _ends_with_the_machine = start_ticking(&machine)?;
        let pauses = machine.pause_repeatedly(SILENCE)?;
        for expected in [true, false, true] {
            let wait = Wait::default().every(SILENCE / 10);
            wait.until("the next phase", || is_frozen() == expected)?;
        }
        drop(pauses);
        let before = ticks(&machine);
        Wait::default().until("a tick", || ticks(&machine) != before)?;
        assert!(!is_frozen());
        Ok(())
    })
}

#[test]
fn syncs_of_a_running_daemon_are_delayed_but_not_those_of_its_containers() -> Result<()> {
    with_lan(|lan| {
        let machine = Machine::on(lan, "a", [Nic::new(0, 1)])?;
        let slow_down = |delay| Pressure::Sync(delay).apply(lan, &[&machine], &[]);
        assert!(slow_down(SILENCE).is_err());
        machine.set_sync_delay(Duration::ZERO);
        let script = r#"$| = 1; open my $file, ">", "file";
            while (<STDIN>) { chroot "." if /c/; $file->sync or die $!; print "." }"#;
        let (ours, theirs) = std::os::unix::net::UnixStream::pair()?;
        ours.set_read_timeout(Some(Wait::TIMEOUT))?;
        let mut perl = machine.command("perl");
        perl.args(["-MIO::File", "-e", script])
            .current_dir(machine.dir());
        perl.stdin(OwnedFd::from(theirs.try_clone()?))
            .stdout(OwnedFd::from(theirs));
        let _ends_with_the_machine = machine.spawn(&mut perl)?;
        let sync = |line: &str| {
            let started = Instant::now();
            writeln!(&ours, "{line}")?;
            (&ours).read_exact(&mut [0]).map(|()| started.elapsed())
        };
        sync("")?;
        let guard = slow_down(2 * SILENCE)?;
        assert!(sync("")? >= 2 * SILENCE);
        machine.set_sync_delay(2 * Wait::TIMEOUT);
        drop(guard);
        sync("")?;
        let _guard = slow_down(2 * Wait::TIMEOUT)?;
        sync("container")?;
        Ok(())
    })
}

#[test]
fn a_relay_delays_and_limits_only_the_links_of_its_machines() -> Result<()> {
    with_lan(|lan| {
        let [a, b, client] = [("a", 1), ("b", 2), ("client", 3)]
            .map(|(name, host)| Machine::on(lan, name, [Nic::new(0, host)]).unwrap());
        let streams = Wait::default().retry("a connection", || connect(&a, &b, "198.18.0.2"))?;
        let transfer = |from: usize, bytes| {
            let started = Instant::now();
            thread::scope(|scope| {
                scope.spawn(|| (&streams[from]).write_all(&vec![1; bytes]).unwrap());
                (&streams[1 - from])
                    .read_exact(&mut vec![0; bytes])
                    .unwrap();
            });
            started.elapsed()
        };
        let shape = |round_trip, kbit_per_second| Shape {
            round_trip,
            kbit_per_second,
        };
        assert!(Relay::start(lan, &["misspelled"], &["b"], Shape::default()).is_err());
        let relay = Relay::start(lan, &["a"], &["b"], shape(2 * SILENCE, None))?;
        assert!(transfer(0, 1) >= SILENCE && transfer(1, 1) >= SILENCE);
        relay.set(shape(Duration::ZERO, Some(1000)));
        assert!(transfer(0, 50_000) >= 2 * SILENCE && transfer(1, 50_000) >= 2 * SILENCE);

        relay.set(shape(4 * Wait::TIMEOUT, None));
        deliver(&client, &a, "198.18.0.1")?;
        deliver(&a, &client, "198.18.0.3")?;
        let receiver = b.netns().run(|| UdpSocket::bind("198.18.0.2:0"))?;
        let sender = a.netns().run(|| UdpSocket::bind("198.18.0.1:0"))?;
        sender.send_to(&[0], receiver.local_addr()?)?;
        receiver.set_read_timeout(Some(SILENCE))?;
        assert!(receiver.recv(&mut [0]).is_err());
        drop(relay);
        receiver.set_read_timeout(Some(Wait::TIMEOUT))?;
        receiver.recv(&mut [0])?;
        deliver(&a, &b, "198.18.0.2").map(drop)
    })
}

#[test]
fn a_machine_has_its_own_hostname_and_a_clock_that_jumps() -> Result<()> {
    if !pintle_needs::programs(&["faketime"]) {
        return Ok(());
    }
    with_machine(|mut machine| {
        const YEAR: i64 = 365 * 86_400;
        let now = i64::try_from(SystemTime::UNIX_EPOCH.elapsed()?.as_secs())?;
        let is_off_by = |machine: &Machine, offset: i64| {
            ticks(machine)
                .last()
                .is_some_and(|time| (time - now - offset).abs() < 600)
        };
        machine.set_hostname("renamed");
        machine.set_clock(2 * YEAR)?;
        assert_eq!(output(&mut shell(&machine, "uname -n"))?, "renamed\n");
        let child = start_ticking(&machine)?;
        assert!(is_off_by(&machine, 2 * YEAR));
        machine.set_clock(-YEAR)?;
        Wait::default().until("the jump", || is_off_by(&machine, -YEAR))?;
        drop(machine);
        assert!(!fs::exists(format!(
            "/dev/shm/faketime_shm_{}",
            child.id()
        ))?);
        Ok(())
    })
}

#[test]
fn a_disk_fills_up_and_stalls() -> Result<()> {
    with_machine(|machine| {
        let (disk, file) = (machine.disk(), machine.dir().join("data/file"));
        assert!(disk.fill().unwrap_err().to_string().contains("refusing"));
        disk.use_ext4(16)?;
        disk.fill()?;
        assert_eq!(
            fs::write(&file, [1; 8192]).unwrap_err().kind(),
            ErrorKind::StorageFull
        );
        disk.free()?;
        disk.stall(true)?;
        let writer = thread::spawn(|| fs::write(file, [1; 8192]));
        thread::sleep(SILENCE);
        assert!(!writer.is_finished());
        disk.stall(false)?;
        Ok(writer.join().unwrap()?)
    })
}

#[test]
fn a_power_loss_is_silent_and_keeps_only_synced_data() -> Result<()> {
    with_lan(|lan| {
        let mut a = Machine::on(lan, "a", [Nic::new(0, 1)])?;
        let b = Machine::on(lan, "b", [Nic::new(0, 2)])?;
        a.disk().use_ext4(16)?;
        let [mut client, accepted] =
            Wait::default().retry("a connection", || connect(&b, &a, "198.18.0.1"))?;
        let script = "mkdir -p run data/agent/mounts; ip link add stale type bridge; cd data
            cat /proc/sys/kernel/random/boot_id >agent/mounts/record; echo synced >file; sync -f .
            echo unsynced >>file; touch ../run/done; sleep 600";
        let mut child = shell(&a, script).stdin(OwnedFd::from(accepted)).spawn()?;
        Wait::default().until("the writes", || a.dir().join("run/done").exists())?;

        a.power_off()?;
        assert_eq!(child.wait()?.code(), None);
        client.set_read_timeout(Some(SILENCE))?;
        assert_eq!(
            client.read(&mut [0]).unwrap_err().kind(),
            ErrorKind::WouldBlock
        );
        a.power_on()?;
        deliver(&b, &a, "198.18.0.1")?;
        assert_eq!(fs::read_to_string(a.dir().join("data/file"))?, "synced\n");
        assert!(fs::read(a.dir().join("data/agent/mounts/record"))?.starts_with(b"previous-"));
        assert!(!a.dir().join("run").exists() && a.netns().ip("link show stale").is_err());
        Ok(())
    })
}

#[test]
fn nothing_is_left_of_a_dropped_or_abandoned_machine() -> Result<()> {
    with_machine(|bystander| {
        let marker = bystander.dir().join("marker");
        fs::write(&marker, "")?;
        for end in [drop, Machine::abandon] {
            let machine = Machine::new("b")?;
            machine.disk().use_ext4(16)?;
            output(
                shell(&machine, "mkdir data/bound; mount --bind $0 data/bound")
                    .arg(bystander.dir()),
            )?;
            let mut child = start_ticking(&machine)?;
            machine.disk().stall(true)?;
            machine.pause(true)?;
            let paths = [machine.dir(), machine.cgroup()].map(Path::to_owned);
            end(machine);
            Wait::default().until("the removal", || {
                Machine::new("next").is_ok() && !paths.iter().any(|path| path.exists())
            })?;
            assert_eq!(child.wait()?.code(), None);
            assert!(marker.exists() && bystander.exists());
        }
        Ok(())
    })
}

#[test]
fn the_launcher_waits_for_ready_or_reports_the_log() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let instance = Instance::new(Path::new("sh"), dir.path(), None);
    let start = |script| instance.start(instance.daemon(&["-c", script], "")?);
    let mut child = start("sleep 0.1; echo started >&2; echo ready")?;
    assert_eq!(instance.log(), "started\n");
    child.wait()?;
    let error = start("echo broken >&2; exit 3").unwrap_err().to_string();
    assert!(
        error.ends_with("(exit status: 3):\nstarted\nbroken\n"),
        "{error}"
    );
    Ok(())
}

#[test]
fn a_timeout_names_the_condition_and_the_last_error() {
    let result = Wait::up_to(SILENCE).retry("rain", || Err::<(), _>(anyhow!("sunny")));
    assert_eq!(
        format!("{:#}", result.unwrap_err()),
        "waited 200ms for: rain: sunny"
    );
}
