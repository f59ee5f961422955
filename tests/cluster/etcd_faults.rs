//! Pintle and kube-apiserver share an etcd of three members. Under each fault, Pintle serves what kube-apiserver does.

use std::fs::{self, File};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::thread::sleep;
use std::time::{Duration, Instant};

use nix::sched::{CloneFlags, unshare};
use nix::sys::signal::Signal;
use pintle_lab::{Lan, Machine, Nic};
use tempfile::TempDir;

use crate::harness::node::{Node, etcd, kube_apiserver, lan, run, text};

const LIMIT: Duration = Duration::from_secs(30);
const MEMBERS: [&str; 3] = ["etcd0", "etcd1", "etcd2"];
const NAME: &str = "etcd.test";
const UPSTREAM: &str =
    "--kubeconfig /dev/null --server https://198.18.0.9:6443 --insecure-skip-tls-verify --token t";

fn address(index: usize) -> String {
    format!("198.18.0.2{index}")
}

fn peer(index: usize) -> String {
    format!("{}=http://{}:2380", MEMBERS[index], address(index))
}

struct Rig {
    server: Node,
    processes: [Option<Child>; 3],
    members: [Machine; 3],
    upstream: Machine,
    lan: Lan,
    files: TempDir,
    /// Numbers the ConfigMaps.
    count: u32,
}

impl Rig {
    fn start(hosts: &[String]) -> Option<Self> {
        if Command::new(kube_apiserver())
            .arg("--version")
            .output()
            .is_err()
        {
            pintle_needs::skip("no kube-apiserver; install micromamba and run `cargo xtask setup`");
            return None;
        }
        pintle_needs::programs(&["etcdctl", "openssl"]).then_some(())?;
        let (lan, files) = (lan()?, tempfile::tempdir().unwrap());
        prepare(&files);
        let machine = |name, host| Machine::on(&lan, name, [Nic::new(0, host)]).unwrap();
        let members = [0, 1, 2].map(|index| machine(MEMBERS[usize::from(index)], 20 + index));
        let (dir, hosts) = (files.path().display(), hosts.join(":2379,"));
        let config = format!(
            "datastore: etcds://{hosts}:2379\ndatastoreCa: {dir}/ca\ndatastoreCert: {dir}/client\ndatastoreKey: {dir}/key\n"
        );
        let mut rig = Self {
            upstream: machine("upstream", 9),
            server: Node::prepare_server(&lan, 1, &config),
            processes: [None, None, None],
            members,
            lan,
            files,
            count: 0,
        };
        for index in 0..3 {
            rig.members[index].disk().use_ext4(400).unwrap();
            rig.restart_member(index, "data", &[0, 1, 2]);
        }
        rig.server.up();
        rig.start_upstream(&hosts.replace(',', ",https://"));
        Some(rig)
    }

    fn file(&self, name: &str) -> PathBuf {
        self.files.path().join(name)
    }

    fn restart_member(&mut self, index: usize, directory: &str, cluster: &[usize]) {
        if let Some(mut process) = self.processes[index].take() {
            process.kill().unwrap();
            process.wait().unwrap();
        }
        let (machine, at) = (&self.members[index], address(index));
        let peers: Vec<_> = cluster.iter().map(|index| peer(*index)).collect();
        let line = format!(
            "--name {} --initial-cluster {} --quota-backend-bytes 33554432 \
             --listen-client-urls https://{at}:2379 --advertise-client-urls https://{at}:2379 \
             --listen-peer-urls http://{at}:2380 --initial-advertise-peer-urls http://{at}:2380 \
             --cert-file valid --key-file key --trusted-ca-file ca --client-cert-auth --data-dir",
            MEMBERS[index],
            peers.join(",")
        );
        let mut command = machine.command(etcd());
        command.args(line.split(' ')).current_dir(&self.files);
        command.arg(machine.dir().join(directory).join("etcd"));
        self.processes[index] = Some(command.stderr(Stdio::null()).spawn().unwrap());
    }

    #[expect(clippy::zombie_processes, reason = "it ends with its machine")]
    fn start_upstream(&self, hosts: &str) {
        let line = format!(
            "--etcd-servers https://{hosts}:2379 --etcd-cafile ca --etcd-certfile client --etcd-keyfile key \
             --advertise-address 198.18.0.9 --cert-dir serving --token-auth-file tokens \
             --service-cluster-ip-range 10.99.0.0/16 --service-account-issuer https://issuer.test \
             --service-account-key-file key --service-account-signing-key-file key"
        );
        let mut command = self.upstream.command(kube_apiserver());
        command.args(line.split(' ')).current_dir(&self.files);
        command.stderr(Stdio::null()).spawn().unwrap();
        let create = "create configmap judge";
        let is_up = |_: &Node| self.request(UPSTREAM, create).is_ok();
        self.server.wait_up_to(4 * LIMIT, "kube-apiserver", is_up);
    }

    fn etcdctl(&self, line: &str) -> Command {
        let mut command = Command::new("etcdctl");
        command.env("ETCDCTL_API", "3").current_dir(&self.files);
        command.args(["--endpoints", &format!("https://{}:2379", address(1))]);
        command.args("--cacert ca --cert valid --key key".split(' '));
        command.args(line.split(' '));
        command
    }

    fn request(&self, flags: &str, line: &str) -> Result<(), String> {
        let line = format!("{flags} --request-timeout 10s {line}");
        let output = self.server.try_kubectl(&line);
        output
            .status
            .success()
            .then_some(())
            .ok_or(text(&output.stderr))
    }

    /// Repeats a request until `deadline`. `N` in it becomes a new number each time.
    fn serves(&mut self, flags: &str, line: &str, deadline: Instant) -> Result<(), String> {
        loop {
            self.count += 1;
            let result = self.request(flags, &line.replace('N', &self.count.to_string()));
            if result.is_ok() || Instant::now() > deadline {
                return result;
            }
            sleep(Duration::from_millis(500));
        }
    }

    /// Returns how many of the requests neither server has served.
    fn compare(&mut self, fault: &str, requests: &[&str]) -> usize {
        let (began, mut refused) = (Instant::now(), 0);
        for request in requests {
            if let Err(error) = self.serves("", request, began + LIMIT) {
                let theirs = self.serves(UPSTREAM, request, Instant::now() + LIMIT / 2);
                let status = self.server.status();
                assert!(
                    theirs.is_err(),
                    "{fault}: only kube-apiserver serves `{request}`: {error}\n{status}"
                );
                refused += 1;
            }
        }
        println!("{fault}: {refused} refused, after {:.0?}", began.elapsed());
        refused
    }

    /// Two members are sound, so everything is served, both at once and when the fault has lasted.
    fn check(&mut self, fault: &str) {
        for pause in [0, 5] {
            sleep(Duration::from_secs(pause));
            assert_eq!(
                self.compare(fault, &["create configmap cN", "get configmaps"]),
                0,
                "{fault}"
            );
        }
    }

    fn wait_for_etcd(&self) {
        let is_healthy = |_: &Node| {
            let output = self.etcdctl("endpoint health --cluster").output();
            output.unwrap().status.success()
        };
        self.server.wait("three healthy members", is_healthy);
    }

    /// The server prefers one member, so each gets its turn.
    fn one_member_fails(&mut self) {
        for index in 0..3 {
            self.members[index].disk().stall(true).unwrap();
            self.check("a stalled disk");
            self.members[index].disk().stall(false).unwrap();
            self.wait_for_etcd();
        }
        for (index, member) in MEMBERS.into_iter().enumerate() {
            let mut others = Vec::from(MEMBERS);
            others.remove(index);
            // Only the last one loses its clients too.
            others.extend(["server1", "upstream"].iter().filter(|_| index == 2));
            self.lan.partition(&[member], &others).unwrap();
            self.check("a partition");
            self.lan.heal().unwrap();
            self.wait_for_etcd();
        }
        for index in 0..3 {
            let pauses = self.members[index].pause_repeatedly(Duration::from_secs(2));
            self.check("a slow member");
            drop(pauses.unwrap());
            self.wait_for_etcd();
        }
    }

    fn one_member_is_another_cluster(&mut self) {
        run(&mut self.etcdctl("snapshot save snapshot"));
        self.server.kubectl("create configmap after-the-snapshot");
        let restored = self.members[0].dir().join("restored/etcd");
        let restore = format!(
            "snapshot restore snapshot --name etcd0 --initial-cluster {} --initial-advertise-peer-urls http://{}:2380",
            peer(0),
            address(0)
        );
        run(self.etcdctl(&restore).arg("--data-dir").arg(restored));
        for directory in ["restored", "empty"] {
            self.restart_member(0, directory, &[0]);
            self.check(directory);
            // It is the first endpoint.
            self.server.restart(Signal::SIGKILL);
            self.server.kubectl("get configmap after-the-snapshot");
        }
        self.restart_member(0, "data", &[0, 1, 2]);
        self.wait_for_etcd();
    }

    fn the_certificate_expires(&mut self) {
        fs::copy(self.file("expired"), self.file("client")).unwrap();
        self.check("an expired certificate");
        for index in 0..3 {
            self.restart_member(index, "data", &[0, 1, 2]);
        }
        self.wait_for_etcd();
        assert_eq!(self.compare("its connections end", &["get configmaps"]), 1);
        self.server.wait_status("received fatal alert");
        fs::copy(self.file("valid"), self.file("client")).unwrap();
        self.check("a renewed certificate");
    }

    fn etcd_fills_up(&mut self) {
        self.server.kubectl("create configmap judge");
        fs::write(self.file("large"), vec![b'x'; 900_000]).unwrap();
        self.server.wait("the NOSPACE alarm", |_| {
            let mut put = self.etcdctl("put /other/key");
            let output = put.stdin(File::open(self.file("large")).unwrap()).output();
            text(&output.unwrap().stderr).contains("database space exceeded")
        });
        run(&mut self.etcdctl("del /other/key"));
        assert_eq!(self.compare("a full etcd", &["get configmaps"]), 0);
        self.server.wait_status("etcd's database is full");
        self.server.signal(Signal::SIGKILL);
        self.server.launch(self.server.up_command());
        assert_eq!(self.compare("a start on it", &["get configmaps"]), 0);
        self.compare("a full etcd", &["delete configmap judge"]);
    }
}

/// Writes the certificates, and gives the calling thread's later children an `/etc/hosts` with [`NAME`].
fn prepare(files: &TempDir) {
    let names = format!("DNS:{NAME},IP:{}", [0, 1, 2].map(address).join(",IP:"));
    let sign = "x509 -req -in request -CA ca -CAkey ca.key -extfile extensions";
    let hosts = [0, 1, 2].map(|index| format!("{} {NAME}\n", address(index)));
    for (name, content) in [
        ("extensions", format!("subjectAltName={names}\n")),
        ("tokens", "t,admin,admin,system:masters\n".to_owned()),
        ("hosts", format!("127.0.0.1 localhost\n{}", hosts.concat())),
    ] {
        fs::write(files.path().join(name), content).unwrap();
    }
    for line in [
        "req -x509 -newkey rsa:2048 -nodes -subj /CN=ca -keyout ca.key -out ca",
        "req -newkey rsa:2048 -nodes -subj /CN=etcd -keyout key -out request",
        &format!("{sign} -days 1 -out valid"),
        &format!("{sign} -days 1 -out client"),
        &format!("{sign} -days 0 -out expired"),
    ] {
        run(Command::new("openssl")
            .args(line.split(' '))
            .current_dir(files));
    }
    unshare(CloneFlags::CLONE_NEWNS).unwrap();
    run(Command::new("mount").args(["--make-rslave", "/"]));
    let hosts = files.path().join("hosts");
    run(Command::new("mount")
        .arg("--bind")
        .arg(hosts)
        .arg("/etc/hosts"));
}

fn judge(hosts: &[String]) {
    let Some(mut rig) = Rig::start(hosts) else {
        return;
    };
    rig.one_member_fails();
    rig.one_member_is_another_cluster();
    rig.the_certificate_expires();
    rig.etcd_fills_up();
}

#[test]
#[ignore = "full: a dozen faults of etcd, beside kube-apiserver"]
fn with_an_endpoint_for_each_member() {
    judge(&[0, 1, 2].map(address));
}

#[test]
#[ignore = "full: a dozen faults of etcd, beside kube-apiserver"]
fn with_one_name_for_all_members() {
    judge(&[NAME.to_owned()]);
}
