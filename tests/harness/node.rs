//! The nodes and clusters of the lab for a test: failures panic.
//!
//! The calling thread itself moves into the namespace and the whole test process into the
//! cgroup: what it starts and the sockets it opens are then "on the node". Each test therefore
//! needs a process of its own, which [`can_run_nodes`] gives it.
//!
//! In a VM, the node can instead be the machine's [`installed`] one.

#[path = "fields.rs"]
pub mod fields;
#[path = "installed.rs"]
mod installed;
#[path = "objects.rs"]
mod objects;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
pub use pintle_lab::tools::target_dir;
use pintle_lab::{
    Builder, Cluster, Instance, Lan, Machine, Netns, Nic, Wait, cgroup, root_or_skip, tools,
};

/// Longest wait for anything to become true.
pub const PATIENCE: Duration = Wait::TIMEOUT;

/// The images of tests/manifests/web.yaml and its rollout, and a client.
pub const DEMO_IMAGES: [&str; 3] = ["nginx-1.27", "nginx-1.28", "busybox-1.36"];

/// Without root, kubectl or the images, reports that the test is skipped and returns `None`.
pub fn can_run_nodes() -> Option<()> {
    root_or_skip()?;
    let has_image = |archive| pintle_needs::installed("the test images", archive);
    (tools::has_kubectl() && archives(&DEMO_IMAGES).iter().all(has_image)).then_some(())
}

/// A LAN without machines; `None` (and a printed reason) where there can be none.
pub fn lan() -> Option<Lan> {
    can_run_nodes().map(|()| Lan::new().unwrap())
}

/// Describes a cluster of the binary under test.
pub fn cluster<'a>(lan: &Lan) -> Builder<'a> {
    Cluster::builder(&pintle_binary()).lan(lan)
}

/// The steps of a [`Builder`] that only tests use.
pub trait Start<'a>: Sized {
    /// Imports archives of `cargo xtask images` on every node.
    fn import(self, names: &[&str]) -> Self;

    fn busybox(self) -> Self {
        self.import(&["busybox-1.36"])
    }

    /// Changes one node or its machine before any starts.
    fn only(self, name: &'a str, step: impl Fn(&mut pintle_lab::Node) + 'a) -> Self;

    /// Gives every node its own copy of a binary.
    fn installed(self, binary: &Path) -> Self;

    /// Starts the cluster, and moves the calling thread to its first server.
    fn up_all(self) -> Vec<Node>;

    fn up<const N: usize>(self) -> [Node; N] {
        self.up_all()
            .try_into()
            .ok()
            .expect("one name for each node")
    }
}

impl<'a> Start<'a> for Builder<'a> {
    fn only(self, name: &'a str, step: impl Fn(&mut pintle_lab::Node) + 'a) -> Self {
        self.each(move |node| {
            if node.name() == name {
                step(node);
            }
            Ok(())
        })
    }

    fn import(self, names: &[&str]) -> Self {
        self.images(archives(names))
    }

    fn installed(self, binary: &Path) -> Self {
        let binary = binary.to_owned();
        self.each(move |node| node.install(&binary))
    }

    fn up_all(self) -> Vec<Node> {
        let mut cluster = self.prepare().unwrap();
        let started = cluster.start();
        // After a failure, each of these prints its log.
        let nodes: Vec<_> = cluster.nodes.into_iter().map(Node::from).collect();
        started.unwrap();
        nodes[0].enter();
        nodes
    }
}

fn archives(names: &[&str]) -> Vec<PathBuf> {
    let path = |name| target_dir().join(format!("images/{name}.tar"));
    names.iter().map(path).collect()
}

enum Site {
    Lab(Box<pintle_lab::Node>),
    /// The test's directory, and the lines of the config file.
    Installed(tempfile::TempDir, String),
}

/// A node under test.
pub struct Node {
    site: Site,
    kubectl: PathBuf,
}

impl From<pintle_lab::Node> for Node {
    fn from(node: pintle_lab::Node) -> Self {
        Self::new(Site::Lab(Box::new(node)))
    }
}

impl Node {
    /// Starts a node and waits until it is ready; `None` (and a printed reason) where the
    /// machine cannot run one.
    pub fn start() -> Option<Self> {
        Self::start_with("")
    }

    /// Like [`Node::start`], with more lines for the config file.
    pub fn start_with(config: &str) -> Option<Self> {
        let mut node = Self::prepare(config)?;
        node.up();
        Some(node)
    }

    /// Everything but `pintle up`.
    pub fn prepare(config: &str) -> Option<Self> {
        if installed::is_requested() {
            let site = Site::Installed(installed::prepare(), config.to_owned());
            return Some(Self::new(site));
        }
        can_run_nodes()?;
        let machine = Machine::new("node1").unwrap();
        // A node needs an address of its own; the bridge has no port but those of peers.
        let network = "link add up0 up type bridge
            address add 198.18.0.1/24 dev up0
            route add default via 198.18.0.254 dev up0";
        machine.netns().ip(network).unwrap();
        Some(Self::on(machine, config))
    }

    /// A second machine on the link of this one; the calling thread goes there.
    pub fn prepare_peer(&self, name: &str, config: &str) -> Self {
        let (own, peer) = (self.machine().netns(), Machine::new(name).unwrap());
        peer.netns().veth("up0", own, name).unwrap();
        own.ip(&format!("link set dev {name} master up0")).unwrap();
        let network = "address add 198.18.0.2/24 dev up0
            route add default via 198.18.0.254 dev up0";
        peer.netns().ip(network).unwrap();
        Self::on(peer, config)
    }

    /// A machine on a [`Lan`], at 198.18.0.`number`; the calling thread goes there.
    pub fn prepare_on(lan: &Lan, name: &str, number: u8, config: &str) -> Self {
        let machine = Machine::on(lan, name, [Nic::new(0, number)]);
        Self::on(machine.unwrap(), config)
    }

    /// The same for `serverN`, which binds that address.
    pub fn prepare_server(lan: &Lan, number: u8, config: &str) -> Self {
        let config = format!("bind: 198.18.0.{number}\n{config}");
        Self::prepare_on(lan, &format!("server{number}"), number, &config)
    }

    /// A node that has not started, on any machine; the calling thread goes there.
    pub fn on(machine: Machine, config: &str) -> Self {
        machine.enter().unwrap();
        pintle_lab::Node::new(machine, &pintle_binary(), config).into()
    }

    fn new(site: Site) -> Self {
        let kubectl = tools::kubectl();
        Self { site, kubectl }
    }

    fn is_installed(&self) -> bool {
        matches!(self.site, Site::Installed(..))
    }

    /// The node below this one, whose methods return errors.
    pub fn lab(&self) -> &pintle_lab::Node {
        match &self.site {
            Site::Lab(node) => node,
            Site::Installed(..) => panic!("not supported on the installed node"),
        }
    }

    fn lab_mut(&mut self) -> &mut pintle_lab::Node {
        match &mut self.site {
            Site::Lab(node) => node,
            Site::Installed(..) => panic!("not supported on the installed node"),
        }
    }

    /// Its machine, for links, disks and faults.
    pub fn machine(&self) -> &Machine {
        &self.lab().machine
    }

    pub fn machine_mut(&mut self) -> &mut Machine {
        &mut self.lab_mut().machine
    }

    fn dir(&self) -> &Path {
        match &self.site {
            Site::Lab(node) => node.machine.dir(),
            Site::Installed(dir, _) => dir.path(),
        }
    }

    /// Puts another file in the place of the node's program, as an upgrade does; what runs goes on
    /// with the one that it has.
    pub fn install(&mut self) {
        self.install_from(&pintle_binary());
    }

    /// Like [`Node::install`], with a binary other than the one under test.
    pub fn install_from(&mut self, binary: &Path) {
        self.lab_mut().install(binary).unwrap();
    }

    /// Ends everything on the machine at once and gives it what it has after it has started again:
    /// its disk, an interface, and nothing else.
    pub fn reboot(&mut self) {
        self.lab_mut().reboot().unwrap();
        self.enter();
    }

    /// Other lines for the config file, from the next start on.
    pub fn configure(&mut self, config: &str) {
        config.clone_into(match &mut self.site {
            Site::Lab(node) => &mut node.config,
            Site::Installed(_, lines) => lines,
        });
    }

    /// Moves the calling thread, and what it starts, to this node.
    pub fn enter(&self) {
        self.machine().enter().unwrap();
    }

    /// Uses another kubectl from here on.
    pub fn use_kubectl(&mut self, kubectl: PathBuf) {
        self.kubectl = kubectl;
    }

    /// Sets the Ready condition of the object at an API path, as only the control plane and the
    /// node do.
    pub fn set_ready(&self, path: &str, status: &str, reason: &str) {
        let object = self.kubectl(&format!("get --raw {path}"));
        let mut object: serde_json::Value = serde_json::from_str(&object).expect("JSON");
        let conditions = object["status"]["conditions"].as_array_mut();
        let ready = conditions
            .and_then(|all| {
                all.iter_mut()
                    .find(|condition| condition["type"] == "Ready")
            })
            .expect("a Ready condition");
        ready["status"] = status.into();
        ready["reason"] = reason.into();
        // Whatever was written meanwhile is as old as this.
        if let Some(metadata) = object["metadata"].as_object_mut() {
            metadata.remove("resourceVersion");
        }
        self.kubectl_with(&format!("replace --raw {path}/status -f -"), &object);
    }

    /// The cgroup at which its Services are attached.
    pub fn cgroup(&self) -> &Path {
        self.machine().cgroup()
    }

    /// A path in the node's folder.
    pub fn path(&self, name: &str) -> PathBuf {
        match Path::new(name).strip_prefix("data/kubelet") {
            Ok(rest) if self.is_installed() => Path::new("/var/lib/kubelet").join(rest),
            _ => self.dir().join(name),
        }
    }

    /// Process id of `pintle up`.
    pub fn pid(&self) -> Pid {
        if self.is_installed() {
            return installed::pid();
        }
        self.lab().pid().unwrap()
    }

    /// `pintle up` in the foreground, until it prints `ready`.
    pub fn up(&mut self) {
        if let Site::Installed(_, config) = &self.site {
            return installed::start(self.name(), config);
        }
        self.start_command(self.up_command());
    }

    /// Joins a server's cluster as a worker, and moves the calling thread here.
    pub fn join(&mut self, server: &Self) {
        self.join_in_role(server, false);
    }

    /// The same as another server.
    pub fn join_as_server(&mut self, server: &Self) {
        self.join_in_role(server, true);
    }

    fn join_in_role(&mut self, server: &Self, is_server: bool) {
        self.enter();
        self.lab_mut().is_server = is_server;
        self.lab_mut().start(Some(server.lab())).unwrap();
    }

    /// Starts a stopped node in the role in which it joined, and waits until it is ready.
    pub fn start_again(&mut self) {
        if self.is_installed() {
            return self.up();
        }
        self.lab_mut().start(None).unwrap();
    }

    /// Ends the daemon by a signal and starts it again.
    pub fn restart(&mut self, signal: Signal) {
        self.signal(signal);
        self.start_again();
    }

    /// Starts `pintle up` or `pintle agent` and waits until it prints `ready`.
    pub fn start_command(&mut self, command: Command) {
        self.launch(command);
        self.lab_mut().wait_ready().unwrap();
    }

    /// The same without waiting.
    pub fn launch(&mut self, command: Command) {
        self.lab_mut().spawn(command).unwrap();
    }

    /// The command line of this node's `pintle up`, its log appended to the node's.
    pub fn up_command(&self) -> Command {
        self.lab().daemon_command("up").unwrap()
    }

    /// The command line of this node's `pintle agent`, its log appended to the node's.
    pub fn agent_command(&self, args: &[&str]) -> Command {
        let mut command = self.lab().daemon_command("agent").unwrap();
        command.args(args);
        command
    }

    /// The command line of `pintle cri` in this node's place, its log appended to the node's.
    pub fn cri_command(&self) -> Command {
        let node = self.lab();
        node.instance().daemon(&["cri"], &node.config).unwrap()
    }

    /// A `pintle` command for this node's instance. It runs on the node, wherever the caller is.
    pub fn pintle(&self, args: &[&str]) -> Command {
        if self.is_installed() {
            return installed::pintle(args);
        }
        self.lab().instance().command(args)
    }

    /// The output of `pintle status`, whatever its exit code.
    pub fn status(&self) -> String {
        text(&self.pintle(&["status"]).output().unwrap().stdout)
    }

    /// Waits until `pintle status` has these words.
    pub fn wait_status(&self, words: &str) {
        let waited = Wait::default().until(words, || self.status().contains(words));
        waited.unwrap_or_else(|error| panic!("{error}\n{}", self.status()));
    }

    /// What the node logged so far.
    pub fn log(&self) -> String {
        if self.is_installed() {
            return installed::log();
        }
        self.lab().instance().log()
    }

    /// Whether the process of `pintle up` is there.
    pub fn is_running(&self) -> bool {
        self.lab().daemon.is_some()
    }

    /// Its name.
    pub fn name(&self) -> &str {
        match &self.site {
            Site::Lab(node) => node.name(),
            Site::Installed(..) => "node1",
        }
    }

    /// Kills every process on the machine at once. Unlike [`Node::reboot`], it leaves the kernel's state.
    pub fn lose_power(&mut self) {
        self.machine().kill().unwrap();
        self.reap();
    }

    fn reap(&mut self) {
        if let Site::Lab(node) = &mut self.site {
            node.reap().unwrap();
        }
    }

    /// Makes `systemctl is-system-running` print `state` for a command. With `stopping`, SIGTERM is a shutdown.
    pub fn fake_system_state(&self, command: &mut Command, state: &str) {
        let (bin, systemctl) = (self.path("bin"), self.path("bin/systemctl"));
        fs::create_dir_all(&bin).unwrap();
        fs::write(&systemctl, format!("#!/bin/sh\necho {state}\n")).unwrap();
        run(Command::new("chmod").arg("+x").arg(systemctl));
        let path = std::env::var("PATH").unwrap();
        command.env("PATH", format!("{}:{path}", bin.display()));
    }

    /// Ends `pintle up` by a signal and waits for it.
    pub fn signal(&mut self, signal: Signal) {
        kill(self.pid(), signal).expect("signal sent");
        if self.is_installed() {
            return installed::stop();
        }
        self.reap();
    }

    /// `pintle down`, and the foreground process's end.
    pub fn down(&mut self) -> Output {
        let output = self.pintle(&["down"]).output().expect("pintle down runs");
        self.reap();
        output
    }

    /// The same, which must succeed.
    pub fn take_down(&mut self) {
        let output = self.down();
        assert!(output.status.success(), "{}", text(&output.stderr));
    }

    /// Brings the demo's images in.
    pub fn import_images(&self) {
        self.import(&DEMO_IMAGES);
    }

    /// Imports only the smallest of them.
    pub fn import_busybox(&self) {
        self.import(&["busybox-1.36"]);
    }

    /// Imports archives of `cargo xtask images`.
    pub fn import(&self, names: &[&str]) {
        run(self.pintle(&["image", "import"]).args(archives(names)));
    }

    /// Runs kubectl and gives what it printed; panics when it fails.
    pub fn kubectl(&self, line: &str) -> String {
        let out = self.try_kubectl(line);
        assert!(
            out.status.success(),
            "kubectl {line}: {}{}\n{}",
            text(&out.stdout),
            text(&out.stderr),
            self.state()
        );
        text(&out.stdout)
    }

    /// Runs kubectl, which must fail, and gives its words.
    pub fn kubectl_fails(&self, line: &str) -> String {
        let out = self.try_kubectl(line);
        assert!(
            !out.status.success(),
            "kubectl {line} succeeded: {}",
            text(&out.stdout)
        );
        text(&out.stderr)
    }

    /// Runs kubectl with words split at spaces.
    pub fn try_kubectl(&self, line: &str) -> Output {
        self.kubectl_command(line).output().expect("kubectl runs")
    }

    /// Runs kubectl with `input` as its standard input.
    pub fn kubectl_stdin(&self, line: &str, input: &str) -> Output {
        use std::io::Write;
        let mut child = self
            .kubectl_command(line)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .expect("kubectl starts");
        let mut pipe = child.stdin.take().expect("a pipe");
        pipe.write_all(input.as_bytes()).expect("kubectl reads");
        drop(pipe);
        child.wait_with_output().expect("kubectl ends")
    }

    /// The same, which must succeed.
    pub fn kubectl_with(&self, line: &str, input: &(impl ToString + ?Sized)) {
        let out = self.kubectl_stdin(line, &input.to_string());
        assert!(
            out.status.success(),
            "kubectl {line}: {}",
            text(&out.stderr)
        );
    }

    /// Applies YAML or JSON.
    pub fn apply(&self, manifest: &(impl ToString + ?Sized)) {
        self.submit(&manifest.to_string(), objects::Verb::Apply, "apply -f -");
    }

    /// Creates the objects of YAML or JSON.
    pub fn create(&self, manifest: &(impl ToString + ?Sized)) {
        self.submit(&manifest.to_string(), objects::Verb::Create, "create -f -");
    }

    fn submit(&self, manifest: &str, verb: objects::Verb, line: &str) {
        if let Some(rest) = objects::create_new(&self.path("kubeconfig"), manifest, verb) {
            self.kubectl_with(line, &rest);
        }
    }

    /// A kubectl command for this cluster, which runs where the calling thread is.
    pub fn kubectl_command(&self, line: &str) -> Command {
        Instance::kubectl(Command::new(&self.kubectl), self.dir(), line)
    }

    /// Waits until pods or nodes, in kubectl's notation, are Ready.
    pub fn wait_ready(&self, objects: &str) {
        self.kubectl(&format!(
            "wait --for=condition=Ready {objects} --timeout=60s"
        ));
    }

    /// Waits until `what` is true.
    pub fn wait(&self, what: &str, holds: impl FnMut(&Self) -> bool) {
        self.wait_up_to(PATIENCE, what, holds);
    }

    /// The same for what takes several periods of a controller.
    pub fn wait_up_to(&self, timeout: Duration, what: &str, mut holds: impl FnMut(&Self) -> bool) {
        if let Err(error) = Wait::up_to(timeout)
            .longer_under_load()
            .until(what, || holds(self))
        {
            panic!("{error}\n{}", self.state());
        }
    }

    /// Waits until a [field](Self::field) has this value.
    pub fn wait_field(&self, object: &str, path: &str, value: &str) {
        let what = format!("{path} of {object} is {value:?}");
        self.wait(&what, |node| node.field(object, path) == value);
    }

    /// Waits until a [field](Self::field) contains this text.
    pub fn wait_field_contains(&self, object: &str, path: &str, part: &str) {
        let what = format!("{path} of {object} contains {part:?}");
        self.wait(&what, |node| node.field(object, path).contains(part));
    }

    /// Waits until the output of [`Self::kubectl`] contains this text.
    pub fn wait_output(&self, line: &str, part: &str) {
        let what = format!("`kubectl {line}` prints {part:?}");
        self.wait(&what, |node| node.kubectl(line).contains(part));
    }

    /// Repeats kubectl until it succeeds.
    pub fn retry_kubectl(&self, line: &str) {
        let what = format!("`kubectl {line}` succeeds");
        self.wait(&what, |node| node.try_kubectl(line).status.success());
    }

    /// One field of `kubectl get … -o jsonpath=…`, trimmed.
    pub fn field(&self, object: &str, path: &str) -> String {
        let by_kubectl = || {
            text(
                &self
                    .try_kubectl(&format!("get {object} -o jsonpath={path}"))
                    .stdout,
            )
        };
        let value = fields::read(&self.path("kubeconfig"), object, path);
        value.unwrap_or_else(by_kubectl).trim().to_owned()
    }

    /// Names, or other fields, of a list.
    pub fn fields(&self, objects: &str, path: &str) -> Vec<String> {
        self.field(objects, path)
            .split_whitespace()
            .map(str::to_owned)
            .collect()
    }

    /// Folder of this instance's pinned BPF maps and links.
    pub fn pins(&self) -> PathBuf {
        Instance::pins(&self.path("run"))
    }

    /// What of this instance's is on the host: links, cgroups, mounts, pins, shims.
    pub fn traces(&self) -> Vec<String> {
        if self.is_installed() {
            return installed::traces();
        }
        let mut found = Vec::new();
        let links = self.machine().netns().ip("-d -o link").unwrap();
        found.extend(
            links
                .lines()
                .filter(|line| !line.contains(" lo:") && !line.contains(" up0"))
                .map(|line| format!("link {line}")),
        );
        found.extend(cgroup::walk(self.cgroup()).into_iter().filter_map(|path| {
            let name = path.strip_prefix(self.cgroup()).ok()?.to_str()?;
            (name != "host").then(|| format!("cgroup {name}"))
        }));
        found.extend(traces_of(self.dir()));
        found
    }

    /// Processes of this instance, by id and command line.
    pub fn processes(&self) -> Vec<String> {
        processes_of(self.dir())
    }

    /// The network namespace of a pod that runs on the node.
    pub fn pod_netns(&self, uid: &str) -> Netns {
        let mut processes = self.processes().into_iter();
        let shim = processes.find(|line| line.contains(&format!("/pods/{uid}")));
        Netns::of_process(shim.expect("a shim").split(' ').next().unwrap()).unwrap()
    }

    /// The problems that `pintle why` reports for the healthy workloads of this server's cluster.
    pub fn false_alarms(&self) -> Vec<String> {
        if self.is_installed() {
            return Vec::new();
        }
        let budget = Duration::from_millis(500);
        let alarms = pintle_lab::verdicts::false_alarms(self.lab(), &pintle_binary(), budget);
        eprintln!("pintle why on healthy workloads: {alarms:?}");
        alarms.unwrap_or_default().found
    }

    /// What may explain that something did not happen.
    fn state(&self) -> String {
        let objects = self.try_kubectl("get nodes,deploy,rs,pods,events -A -o wide");
        let log = self.log_tail();
        format!("{}\n--- log ---\n{log}", text(&objects.stdout))
    }

    fn log_tail(&self) -> String {
        let log = self.log();
        let lines: Vec<_> = log.lines().collect();
        lines[lines.len().saturating_sub(40)..].join("\n")
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        /// One server of each test is asked for false alarms.
        static WAS_ASKED: AtomicBool = AtomicBool::new(false);
        if std::thread::panicking() {
            eprintln!("--- log of {} ---\n{}", self.name(), self.log_tail());
        }
        if self.is_installed() {
            return installed::reset();
        }
        let _not_stalled = self.machine().disk().stall(false);
        let is_asked = !std::thread::panicking()
            && self.is_running()
            && self.path("kubeconfig").exists()
            && !WAS_ASKED.swap(true, Ordering::Relaxed);
        let alarms = if is_asked {
            self.false_alarms()
        } else {
            Vec::new()
        };
        // Otherwise `down` waits out the grace period of each pod that ignores SIGTERM.
        let _killed = self.machine().kill();
        let _thawed = self.machine().pause(false);
        // The machine's removal would leave the instance's AppArmor profile.
        let _failed = self.lab().instance().down();
        assert!(
            alarms.is_empty(),
            "pintle why calls healthy workloads broken: {alarms:#?}"
        );
    }
}

/// What the instance in this folder has on the host besides links and cgroups: mounts, pins, shims.
pub fn traces_of(dir: &Path) -> Vec<String> {
    let mounts = fs::read_to_string("/proc/self/mounts").expect("mounts");
    let mounts = mounts.lines().filter(|line| names_dir(line, dir));
    let mut found: Vec<_> = mounts.map(|line| format!("mount {line}")).collect();
    let pins = Instance::pins(&dir.join("run"));
    if pins.exists() {
        found.push(format!("pins {}", pins.display()));
    }
    let namespaces = Instance::pod_namespaces(&dir.join("run")).into_iter();
    found.extend(namespaces.map(|name| format!("netns {name}")));
    let processes = processes_of(dir).into_iter();
    found.extend(processes.map(|line| format!("process {line}")));
    found
}

/// Whether a line has a path in `dir`. A sibling whose name only starts alike does not count.
fn names_dir(line: &str, dir: &Path) -> bool {
    let dir = dir.to_string_lossy();
    let mut rests = line.split(&*dir).skip(1);
    rests.any(|rest| rest.is_empty() || rest.starts_with(['/', ' ', ',', ':']))
}

/// Processes of the instance in this folder: those that speak of it.
fn processes_of(dir: &Path) -> Vec<String> {
    let mut found = Vec::new();
    for entry in fs::read_dir("/proc").expect("proc").flatten() {
        let name = entry.file_name().to_string_lossy().into_owned();
        let Ok(pid) = name.parse::<u32>() else {
            continue;
        };
        let line = fs::read(entry.path().join("cmdline")).unwrap_or_default();
        let line = text(&line).replace('\0', " ");
        if names_dir(&line, dir) && pid != std::process::id() {
            found.push(format!("{pid} {line}"));
        }
    }
    found
}

/// The binary under test: the release one when `cargo xtask test --full` names it, else Cargo's.
pub fn pintle_binary() -> PathBuf {
    std::env::var_os("PINTLE_BIN").map_or_else(
        || PathBuf::from(env!("CARGO_BIN_EXE_pintle")),
        PathBuf::from,
    )
}

/// Root of the workspace.
pub fn workspace() -> PathBuf {
    std::env::var_os("CARGO_MANIFEST_DIR")
        .map_or_else(|| env!("CARGO_MANIFEST_DIR").into(), PathBuf::from)
}

/// Debian's kubectl 1.20, which `cargo xtask setup` unpacks.
pub fn debian_kubectl() -> PathBuf {
    target_dir().join("tools/kubernetes-client/usr/bin/kubectl")
}

/// The etcd on the PATH, or else Debian's, which `cargo xtask setup` unpacks.
pub fn etcd() -> PathBuf {
    let unpacked = target_dir().join("tools/etcd-server/usr/bin/etcd");
    if unpacked.exists() {
        unpacked
    } else {
        PathBuf::from("etcd")
    }
}

/// A kube-apiserver: the one somebody names, that of the PATH, or the one `cargo xtask setup` has installed.
pub fn kube_apiserver() -> PathBuf {
    let installed = target_dir().join("tools/kubernetes-server/bin/kube-apiserver");
    let found = std::env::var_os("PINTLE_TEST_KUBE_APISERVER").map(PathBuf::from);
    found.unwrap_or_else(|| {
        if installed.exists() {
            installed
        } else {
            PathBuf::from("kube-apiserver")
        }
    })
}

/// Debian's CNI plugins, which `cargo xtask setup` unpacks.
pub fn cni_plugins() -> PathBuf {
    target_dir().join("tools/containernetworking-plugins/usr/lib/cni")
}

/// Whether there are [`cni_plugins`], and the iptables that they run. If not, reports that the test is skipped.
pub fn has_cni_plugins() -> bool {
    pintle_needs::installed("the CNI plugins", cni_plugins())
        && pintle_needs::programs(&["iptables"])
}

/// A pod on a node, whose container `main` runs a script in busybox and ends without a grace period.
pub fn busybox_pod(metadata: &serde_json::Value, node: &str, script: &str) -> serde_json::Value {
    serde_json::json!({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": {
        "nodeName": node,
        "terminationGracePeriodSeconds": 0,
        "containers": [{"name": "main", "image": "busybox:1.36", "command": ["sh", "-c", script]}],
    }})
}

/// Runs a command that must succeed and gives its output.
pub fn run(command: &mut Command) -> String {
    let out = command
        .output()
        .unwrap_or_else(|error| panic!("{command:?}: {error}"));
    assert!(
        out.status.success(),
        "{command:?}: {}{}",
        text(&out.stdout),
        text(&out.stderr)
    );
    text(&out.stdout)
}

/// Bytes as text.
pub fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}
