//! Pintle as a CNI plugin: containers of another runtime on the pod network. The runtime is here: it
//! makes network namespaces and calls the plugin as the specification says.

use std::fs;
use std::io::Write as _;
use std::path::PathBuf;
use std::process::{Child, Command, Output, Stdio};
use std::time::Duration;

use nix::sys::signal::Signal;
use serde_json::{Value, json};

use crate::harness::maps;
use crate::harness::node::{Node, run, text};

/// A process in a network namespace of its own, which is all that CNI knows of a container.
struct Container {
    id: String,
    process: Child,
}

impl Container {
    fn new(id: &str) -> Self {
        let netns = pintle_lab::Netns::bare().unwrap();
        let process = netns.run(|| Command::new("sleep").arg("infinity").spawn());
        Self {
            id: id.to_owned(),
            process: process.expect("sleep runs"),
        }
    }

    fn netns(&self) -> String {
        format!("/proc/{}/ns/net", self.process.id())
    }

    fn command(&self, words: &[&str]) -> Command {
        let mut command = Command::new("nsenter");
        command.arg(format!("--net={}", self.netns())).args(words);
        command
    }

    /// Serves its id at port 80.
    fn serve(&self, node: &Node) -> Child {
        let folder = node.path(&self.id);
        fs::create_dir_all(&folder).expect("a folder");
        fs::write(folder.join("index.html"), &self.id).expect("a page");
        let folder = folder.display().to_string();
        self.command(&["busybox", "httpd", "-f", "-p", "80", "-h", &folder])
            .spawn()
            .expect("nsenter runs")
    }

    fn ask(&self, address: &str) -> Option<String> {
        let url = format!("http://{address}/");
        let words = ["timeout", "5", "busybox", "wget", "-q", "-O", "-", &url];
        let out = self.command(&words).output().expect("nsenter runs");
        out.status
            .success()
            .then(|| text(&out.stdout).trim().to_owned())
    }
}

impl Drop for Container {
    fn drop(&mut self) {
        let _killed = self.process.kill();
        let _ended = self.process.wait();
    }
}

/// The plugin as it was installed.
struct Plugin {
    binary: PathBuf,
    config: Value,
}

impl Plugin {
    fn install(node: &Node) -> Self {
        let (binaries, networks) = (node.path("cni/bin"), node.path("cni/net.d"));
        let mut install = node.pintle(&["cni", "install"]);
        install.arg("--bin-dir").arg(&binaries);
        install.arg("--conf-dir").arg(&networks);
        run(&mut install);
        // Again, as a script may do it.
        run(&mut install);
        let network = fs::read(networks.join("10-pintle.conflist")).expect("a network");
        let network: Value = serde_json::from_slice(&network).expect("JSON");
        let mut config = network["plugins"][0].clone();
        config["name"] = network["name"].clone();
        config["cniVersion"] = network["cniVersions"][3].clone();
        Self {
            binary: binaries.join(config["type"].as_str().expect("a type")),
            config,
        }
    }

    fn start(&self, command: &str, container: Option<&Container>, config: &Value) -> Child {
        let mut plugin = Command::new(&self.binary);
        plugin.env("CNI_COMMAND", command);
        if let Some(container) = container {
            plugin
                .env("CNI_CONTAINERID", &container.id)
                .env("CNI_IFNAME", "eth0")
                .env("CNI_NETNS", container.netns());
        }
        let mut plugin = plugin
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .expect("the plugin runs");
        let mut input = plugin.stdin.take().expect("a pipe");
        let written = input.write_all(config.to_string().as_bytes());
        written.expect("the plugin reads");
        plugin
    }

    /// What the plugin answered, or the code of its refusal.
    fn call(&self, command: &str, container: &Container) -> Result<Value, u64> {
        answer(
            self.start(command, Some(container), &self.config)
                .wait_with_output(),
        )
    }

    fn call_with(
        &self,
        command: &str,
        container: Option<&Container>,
        key: &str,
        value: Value,
    ) -> Result<Value, u64> {
        let mut config = self.config.clone();
        config[key] = value;
        answer(self.start(command, container, &config).wait_with_output())
    }
}

fn answer(output: std::io::Result<Output>) -> Result<Value, u64> {
    let output = output.expect("the plugin ends");
    let said: Value = match output.stdout.as_slice() {
        [] => Value::Null,
        bytes => serde_json::from_slice(bytes).expect("JSON"),
    };
    println!("{}: {said}", output.status);
    if output.status.success() {
        return Ok(said);
    }
    assert!(said["msg"].is_string(), "{said}");
    Err(said["code"].as_u64().expect("a code"))
}

fn address(result: &Value) -> String {
    let address = result["ips"][0]["address"].as_str().expect("an address");
    address.trim_end_matches("/32").to_owned()
}

fn leases(node: &Node) -> usize {
    let leases = node.path("data/agent/ipam/leases");
    fs::read_dir(leases).expect("leases").count()
}

/// Leases, and what the data path knows of pods.
fn kept(node: &Node) -> [usize; 4] {
    let entries = maps::entries(&node.pins());
    let [pods, namespaces, links] = ["PODS", "NAMESPACES", "links"].map(|kind| entries[kind]);
    [leases(node), pods, namespaces, links]
}

const OBJECTS: &str = r#"
apiVersion: v1
kind: Pod
metadata: {name: web, labels: {app: web}}
spec:
  terminationGracePeriodSeconds: 0
  containers:
    - name: main
      image: busybox:1.36
      command: [sh, -c, "mkdir /www; echo pod > /www/index.html; exec httpd -f -p 80 -h /www"]
      readinessProbe: {httpGet: {port: 80}, periodSeconds: 1}
---
apiVersion: v1
kind: Service
metadata: {name: web}
spec: {ipFamilyPolicy: RequireDualStack, selector: {app: web}, ports: [{port: 80}]}
---
apiVersion: v1
kind: Service
metadata: {name: guest}
spec: {ports: [{port: 80}]}
---
apiVersion: discovery.k8s.io/v1
kind: EndpointSlice
metadata: {name: guest-1, labels: {kubernetes.io/service-name: guest}}
addressType: IPv4
ports: [{name: "", port: 80}]
endpoints: [{addresses: [ADDRESS]}]
"#;

/// With both families.
const CONFIG: &str =
    "podCidr: 10.244.0.0/16,fd00:244::/48\nserviceCidr: 10.96.0.0/16,fd00:96::/108";

#[test]
fn containers_of_another_runtime_are_on_the_pod_network() {
    let Some(mut node) = Node::start_with(CONFIG) else {
        return;
    };
    node.import_busybox();
    let plugin = Plugin::install(&node);
    let versions = answer(plugin.start("VERSION", None, &json!({})).wait_with_output());
    assert_eq!(versions.unwrap()["supportedVersions"][3], "1.1.0");
    let status = |plugin: &Plugin| {
        answer(
            plugin
                .start("STATUS", None, &plugin.config)
                .wait_with_output(),
        )
    };
    assert_eq!(status(&plugin), Ok(Value::Null));

    let [a, b] = ["a", "b"].map(Container::new);
    assert_eq!(plugin.call("DEL", &a), Ok(Value::Null), "never added");
    let both = [&a, &b].map(|it| plugin.start("ADD", Some(it), &plugin.config));
    let [a_result, b_result] = both.map(|it| answer(it.wait_with_output()).unwrap());
    let (a_ip, b_ip) = (address(&a_result), address(&b_result));
    assert_ne!(a_ip, b_ip);
    assert_eq!(a_result["interfaces"][1]["sandbox"], a.netns());
    assert_eq!(plugin.call("ADD", &a), Err(4), "eth0 is there");

    let mut servers = [a.serve(&node), b.serve(&node)];
    node.apply(&OBJECTS.replace("ADDRESS", &a_ip));
    node.wait_ready("pod/web");
    let web = node.field("service/web", "{.spec.clusterIP}");
    let pod = node.field("pod/web", "{.status.podIP}");
    let reaches = |from: &Container, to: &str, page: &str| {
        node.wait(&format!("{} reaches {page} at {to}", from.id), |_| {
            from.ask(to).as_deref() == Some(page)
        });
    };
    reaches(&a, &pod, "pod");
    reaches(&a, &web, "pod");
    reaches(&a, &b_ip, "b");
    let b_6 = b_result["ips"][1]["address"].as_str().expect("of IPv6");
    let b_6 = format!("[{}]", b_6.trim_end_matches("/128"));
    let web_6 = node.field("service/web", "{.spec.clusterIPs[1]}");
    reaches(&a, &b_6, "b");
    reaches(&a, &format!("[{web_6}]"), "pod");
    let pod_asks = |node: &Node, name: &str| {
        let line = format!("exec web -- timeout 5 wget -q -O - http://{name}/");
        text(&node.try_kubectl(&line).stdout).trim().to_owned()
    };
    node.wait("the pod reaches the container", |node| {
        pod_asks(node, &b_ip) == "b" && pod_asks(node, "guest") == "a"
    });
    let shown = text(&node.pintle(&["status"]).output().expect("status").stdout);
    assert!(shown.contains("2 of other runtimes"), "{shown}");

    // Without an agent those that are connected go on, and may go.
    node.signal(Signal::SIGKILL);
    assert_eq!(a.ask(&web).as_deref(), Some("pod"), "no agent");
    assert_eq!(status(&plugin), Err(50));
    let c = Container::new("c");
    assert_eq!(plugin.call("ADD", &c), Err(11));
    assert_eq!(plugin.call("DEL", &b), Ok(Value::Null));
    assert_eq!(plugin.call("DEL", &b), Ok(Value::Null), "twice");
    let gone = b.command(&["ip", "link", "show", "eth0"]).output();
    assert!(!gone.expect("ip runs").status.success(), "b has its eth0");
    node.up();
    let reaches = |from: &Container, to: &str, page: &str| {
        node.wait(&format!("{} reaches {page} at {to}", from.id), |_| {
            from.ask(to).as_deref() == Some(page)
        });
    };
    reaches(&a, &web, "pod");
    let check = |result: &Value| plugin.call_with("CHECK", Some(&a), "prevResult", result.clone());
    assert_eq!(check(&a_result), Ok(Value::Null));
    assert_eq!(check(&b_result), Err(101), "not its address");
    assert_eq!(leases(&node), 2, "a's and the pod's");

    // An address rests before another container gets it.
    let c_result = plugin.call("ADD", &c).unwrap();
    assert!(![a_ip.clone(), b_ip, pod].contains(&address(&c_result)));
    let valid = json!([{"containerID": "c", "ifname": "eth0"}]);
    let key = "cni.dev/valid-attachments";
    assert_eq!(plugin.call("GC", &c), Err(7), "without a list of who stays");
    assert_eq!(plugin.call_with("GC", None, key, valid), Ok(Value::Null));
    assert_eq!(check(&a_result), Err(101), "collected");
    assert_eq!(leases(&node), 2, "c's and the pod's");
    assert_eq!(plugin.call_with("ADD", Some(&a), "ipam", json!({})), Err(2));
    assert_eq!(
        plugin.call_with("ADD", Some(&a), "cniVersion", json!("2.0.0")),
        Err(1)
    );
    let broken = plugin.start("ADD", Some(&a), &json!("{"));
    assert_eq!(answer(broken.wait_with_output()), Err(6));

    for server in &mut servers {
        let _killed = server.kill();
        let _ended = server.wait();
    }
    node.take_down();
    assert_eq!(plugin.call("DEL", &c), Ok(Value::Null), "after `down`");
    assert_eq!(node.traces(), Vec::<String>::new());
}

#[test]
fn whoever_dies_while_a_container_is_connected_nothing_is_left() {
    let Some(mut node) = Node::start() else {
        return;
    };
    let plugin = Plugin::install(&node);
    let empty = kept(&node);
    for round in 0..12_u64 {
        let container = Container::new(&format!("c{round}"));
        let mut add = plugin.start("ADD", Some(&container), &plugin.config);
        std::thread::park_timeout(Duration::from_millis(3 * round));
        if round % 3 == 0 {
            node.signal(Signal::SIGKILL);
            let _answered = add.wait_with_output();
            node.up();
        } else {
            let _killed = add.kill();
            let _ended = add.wait();
        }
        // What a runtime does after an ADD that failed, some before the container goes.
        if round % 2 == 0 {
            assert_eq!(plugin.call("DEL", &container), Ok(Value::Null));
            plugin.call("ADD", &container).unwrap();
        }
        assert_eq!(plugin.call("DEL", &container), Ok(Value::Null));
        assert_eq!(kept(&node), empty);
    }
    node.take_down();
    assert_eq!(node.traces(), Vec::<String>::new());
}

#[test]
#[ignore = "full: waits for the detection of a stalled disk"]
fn status_responds_while_an_address_lease_waits_for_the_disk() {
    let Some(mut node) = Node::prepare("") else {
        return;
    };
    node.machine().disk().use_ext4(300).unwrap();
    node.up();
    let (plugin, container) = (Plugin::install(&node), Container::new("guest"));
    let status = || node.pintle(&["status"]).output().unwrap();
    node.wait("a healthy node", |_| status().status.success());

    node.machine().disk().stall(true).unwrap();
    let add = plugin.start("ADD", Some(&container), &plugin.config);
    node.wait("a report of the blocked agent", |node| {
        let mut command = node.pintle(&["status"]);
        let mut child = command.stdout(Stdio::piped()).spawn().unwrap();
        node.wait_up_to(Duration::from_secs(20), "the end of pintle status", |_| {
            child.try_wait().unwrap().is_some()
        });
        let output = child.wait_with_output().unwrap();
        let table = text(&output.stdout);
        assert!(!output.status.success(), "{table}");
        assert!(table.contains("stalled: a write"), "{table}");
        table.contains("blocked: its checks")
    });
    let upgrade = node.pintle(&["upgrade", "--status"]).output().unwrap();
    let table = text(&upgrade.stdout);
    assert!(table.trim_end().ends_with("none"), "{upgrade:?}");
    node.machine().disk().stall(false).unwrap();
    answer(add.wait_with_output()).unwrap();
    node.wait("a healthy node", |_| status().status.success());
}
