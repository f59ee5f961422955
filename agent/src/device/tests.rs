//! The device manager with a plugin on real sockets.

#[path = "../../../tests/harness/device_plugin.rs"]
mod device_plugin;

use std::fs;
use std::os::unix::fs::MetadataExt;

use pintle_kube_codec::Codec;
use pintle_proto::node::{Change, Delta, Resource};
use pintle_shim::spec::ContainerSpec;
use pintle_view::health::Count;
use pintle_volumes::kubelet_dir::REGISTRY;
use pintle_volumes::sockets::registration::Registration;
use pintle_wait::until;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::task::JoinSet;

use super::*;
use device_plugin::{Plugin as TestPlugin, connect};

const GPU: &str = "example.com/gpu";

struct Bench {
    root: tempfile::TempDir,
    devices: Devices,
    tasks: JoinSet<()>,
}

impl Bench {
    fn new() -> Self {
        Self {
            root: tempfile::tempdir().unwrap(),
            devices: Devices::default(),
            tasks: JoinSet::new(),
        }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.root.path().join(name)
    }

    /// Starts a manager in place of the one before.
    async fn start(&mut self) {
        self.tasks.shutdown().await;
        let kubelet_dir = KubeletDir::new(self.root.path());
        let config = DevicesConfig {
            checkpoint: self.path("devices.json"),
            kubelet_dir: kubelet_dir.clone(),
            cdi: Cdi::new(Vec::new()),
        };
        self.devices =
            Devices::build(config, self.devices.0.cluster.clone(), Health::default()).unwrap();
        let registration = Registration {
            kubelet_dir,
            handlers: vec![Arc::new(self.devices.clone())],
        };
        self.tasks.spawn(Box::pin(registration.run()));
        let run = self
            .devices
            .clone()
            .run(PodTable::default(), mpsc::unbounded_channel().0);
        self.tasks.spawn(Box::pin(run));
    }

    async fn counts(&self, resource: &str, capacity: usize, allocatable: usize) {
        let expected = Count {
            capacity,
            allocatable,
        };
        until(|| self.devices.0.health.now().devices.get(resource) == Some(&expected)).await;
    }

    async fn with_plugin(devices: &str) -> (Self, TestPlugin) {
        let (mut bench, mut plugin) = (Self::new(), TestPlugin::new(GPU, devices));
        bench.start().await;
        plugin.start(bench.path(DEVICE_PLUGINS));
        bench.counts(GPU, devices.len(), devices.len()).await;
        (bench, plugin)
    }

    /// Binds a pod to the node, or deletes it.
    fn set_pod(&self, name: &str, pod: Option<&Pod>) {
        let change = Change {
            resource: Resource::Pod.into(),
            key: format!("default/{name}"),
            object: pod.map_or_default(|it| it.to_json().unwrap()).into(),
            ..Change::default()
        };
        let changes = vec![change];
        self.devices.0.cluster.apply(&Delta {
            changes,
            ..Delta::default()
        });
    }

    async fn admit(&self, pod: &Pod) -> Result<(), String> {
        self.set_pod(pod.metadata.name.as_ref().unwrap(), Some(pod));
        self.devices
            .allocate(pod)
            .await
            .map_err(|it| it.to_string())
    }

    fn ids(&self, uid: &str) -> String {
        let mut environment = Vec::new();
        self.devices
            .extend_environment(uid, "main", &mut environment);
        environment.pop().unwrap().1.into_string().unwrap()
    }
}

fn pod(name: &str, resource: &str, init: u8, main: u8) -> Pod {
    let container = |name: &str, count: u8| -> Value {
        json!([{"name": name, "resources": {"limits": {resource: count.to_string()}}}])
    };
    let pod = json!({
        "metadata": {"name": name, "namespace": "default", "uid": name},
        "spec": {"initContainers": container("init", init), "containers": container("main", main)},
    });
    Pod::from_json_value(&pod).unwrap()
}

#[tokio::test]
async fn allocations_survive_a_restart_and_wait_for_their_release() {
    let (mut bench, plugin) = Bench::with_plugin("abc").await;
    let (first, second) = (pod("first", GPU, 1, 2), pod("second", GPU, 0, 2));
    bench.admit(&first).await.unwrap();
    let calls = [
        "prefer 1 with [] of a,b,c",
        "allocate c",
        "prefer 2 with [c] of a,b,c",
        "allocate b,c",
    ];
    assert_eq!(std::mem::take(&mut plugin.state().calls), calls);

    bench.start().await;
    bench.admit(&first).await.unwrap();
    let mut spec = ContainerSpec {
        name: "main".to_owned(),
        ..ContainerSpec::default()
    };
    bench
        .devices
        .complete("first", Vec::new(), &mut spec)
        .await
        .unwrap();
    assert_eq!(bench.ids("first"), "b,c");
    assert_eq!(plugin.state().calls, ["start b,c"]);
    assert_eq!(
        bench.admit(&second).await.unwrap_err(),
        "Allocate failed due to requested number of devices unavailable for example.com/gpu. \
         Requested: 2, Available: 1, which is unexpected"
    );

    bench.set_pod("first", None);
    let (result, ()) = tokio::join!(biased; bench.admit(&second), bench.devices.release("first"));
    result.unwrap();
    assert_eq!(bench.ids("second"), "b,c");
    plugin.set_devices("aBc");
    bench.counts(GPU, 3, 2).await;
    let error = bench.admit(&second).await.unwrap_err();
    assert!(
        error.contains("previously allocated devices are no longer healthy"),
        "{error}"
    );
    bench.start().await;
    assert_eq!(bench.devices.pods(), ["second"]);
    bench.devices.release("second").await;
    bench.start().await;
    assert!(bench.devices.pods().is_empty());
}

#[tokio::test]
async fn a_machine_that_takes_over_a_node_awaits_the_plugins_of_its_pods() {
    let (mut bench, mut plugin) = (Bench::new(), TestPlugin::new(GPU, "ab"));
    let mut restored = pod("restored", GPU, 0, 1).to_json_value().unwrap();
    restored["status"] = json!({"containerStatuses": [{"name": "main", "allocatedResourcesStatus": [{"name": GPU}]}]});
    let restored = Pod::from_json_value(&restored).unwrap();
    bench.set_pod("restored", Some(&restored));
    bench.start().await;
    // The scheduler sends no further pod.
    bench.counts(GPU, 0, 0).await;
    let patched = pod("patched", "example.com/dongle", 0, 1);
    bench.admit(&patched).await.unwrap();
    let mut admitted = Box::pin(bench.admit(&restored));
    assert!(futures_util::poll!(&mut admitted).is_pending());
    plugin.start(bench.path(DEVICE_PLUGINS));
    while let Err(error) = admitted.await {
        assert!(
            error.starts_with("waiting for the device plugin"),
            "{error}"
        );
        admitted = Box::pin(bench.admit(&restored));
    }
    assert_eq!(bench.ids("restored"), "b");
}

#[tokio::test]
async fn a_hung_or_failed_allocation_holds_nothing() {
    let (bench, mut plugin) = Bench::with_plugin("a").await;
    let mut other = TestPlugin::new("example.com/nic", "n");
    other.start(bench.path(REGISTRY));
    bench.counts("example.com/nic", 1, 1).await;
    plugin.state().allocate_hangs = true;
    let stuck = pod("stuck", GPU, 0, 1);
    let others = async {
        until(|| plugin.state().calls.len() == 2).await;
        bench
            .admit(&pod("nic", "example.com/nic", 0, 1))
            .await
            .unwrap();
        bench
            .admit(&pod("licence", "example.com/licence", 0, 1))
            .await
            .unwrap();
    };
    tokio::select! {
        result = bench.admit(&stuck) => panic!("{result:?}"),
        () = others => {}
    }
    plugin.state().allocate_hangs = false;
    plugin.state().allocate_error = Some(tonic::Status::internal("on fire"));
    assert_eq!(
        bench.admit(&stuck).await.unwrap_err(),
        "Allocate failed due to rpc error: code = Internal desc = on fire, which is unexpected"
    );
    assert_eq!(bench.devices.pods(), ["nic"]);

    plugin.set_devices("A");
    bench.counts(GPU, 1, 0).await;
    let error = bench.admit(&stuck).await.unwrap_err();
    assert!(error.contains("no healthy devices present"), "{error}");

    plugin.kill();
    until(|| bench.devices.0.inventory.borrow().plugin(GPU).is_none()).await;
    tokio::time::pause();
    let waiting = "waiting for the device plugin of example.com/gpu to register";
    assert_eq!(bench.admit(&stuck).await.unwrap_err(), waiting);
    tokio::time::sleep(inventory::GRACE_PERIOD + 2 * FORGET_INTERVAL).await;
    bench.counts(GPU, 0, 0).await;
    let error = bench.admit(&stuck).await.unwrap_err();
    assert!(
        error.contains("cannot allocate unregistered device"),
        "{error}"
    );
}

#[tokio::test]
async fn an_allocation_that_times_out_is_retried() {
    let (bench, plugin) = Bench::with_plugin("a").await;
    plugin.state().allocate_hangs = true;
    let slow = pod("slow", GPU, 0, 1);
    let hasten = async {
        until(|| plugin.state().calls.len() == 2).await;
        tokio::time::pause();
    };
    let (result, ()) = tokio::join!(bench.devices.allocate(&slow), hasten);
    assert!(
        matches!(result, Err(AllocateError::TimedOut(_))),
        "{result:?}"
    );
    tokio::time::resume();
    plugin.state().allocate_hangs = false;
    bench.admit(&slow).await.unwrap();
}

#[tokio::test]
async fn a_bad_registration_is_refused_with_a_reason() {
    let mut bench = Bench::new();
    bench.start().await;
    for directory in [DEVICE_PLUGINS, REGISTRY] {
        for (resource, version, reason) in [
            ("cpu", "v1beta1", r#"the ResourceName "cpu" is invalid"#),
            (
                GPU,
                "v1alpha2",
                r#"requested API version "v1alpha2" is not supported"#,
            ),
        ] {
            let mut plugin = TestPlugin::new(resource, "a");
            plugin.state().version = version.to_owned();
            plugin.start(bench.path(directory));
            until(|| !plugin.state().registrations.is_empty()).await;
            let error = plugin.state().registrations[0].clone();
            assert!(error.contains(reason), "{error}");
        }
    }
    assert!(bench.devices.0.health.now().devices.is_empty());
}

#[tokio::test]
async fn the_sockets_of_another_process_are_left_alone() {
    let mut bench = Bench::new();
    let directory = bench.path(DEVICE_PLUGINS);
    fs::create_dir(&directory).unwrap();
    let (kubelet, of_plugin) = (directory.join("kubelet.sock"), directory.join("gpu.sock"));
    let _stale = std::os::unix::net::UnixListener::bind(&of_plugin).unwrap();
    let listener = tokio::net::UnixListener::bind(&kubelet).unwrap();
    let inode = fs::metadata(&kubelet).unwrap().ino();
    bench.start().await;
    listener.accept().await.unwrap();
    let mut plugin = TestPlugin::new(GPU, "a");
    plugin.start(bench.path(REGISTRY));
    until(|| !plugin.state().registrations.is_empty()).await;
    assert_eq!(fs::metadata(&kubelet).unwrap().ino(), inode);
    assert!(of_plugin.exists());
    let error = plugin.state().registrations[0].clone();
    assert!(error.contains("another process serves"), "{error}");
}

/// grpc-go sends the socket's path, and the second time only its index in the HPACK table.
#[tokio::test]
async fn a_path_is_accepted_as_authority() {
    let mut bench = Bench::new();
    fs::create_dir(bench.path(DEVICE_PLUGINS)).unwrap();
    bench.start().await;
    let socket = bench.path(DEVICE_PLUGINS).join("kubelet.sock");
    drop(connect(&socket).await);
    let frame = |kind: u8, flags: u8, stream: u8, payload: &[u8]| {
        let length = u8::try_from(payload.len()).unwrap();
        [&[0, 0, length, kind, flags, 0, 0, 0, stream], payload].concat()
    };
    let mut output = [
        b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec(),
        frame(4, 0, 0, &[]),
    ]
    .concat();
    let first = b"\x83\x86\x44\x1e/v1beta1.Registration/Register\x41\x0d/kubelet.sock";
    for (stream, headers) in [(1, &first[..]), (3, &b"\x83\x86\xbf\xbe"[..])] {
        output.extend(frame(1, 4, stream, headers));
        output.extend(frame(0, 1, stream, &[0; 5]));
    }
    let mut stream = tokio::net::UnixStream::connect(socket).await.unwrap();
    stream.write_all(&output).await.unwrap();
    let mut responses = 0;
    while responses < 2 {
        let mut header = [0; 9];
        stream.read_exact(&mut header).await.unwrap();
        let mut payload = vec![0; u16::from_be_bytes([header[1], header[2]]).into()];
        stream.read_exact(&mut payload).await.unwrap();
        assert!(
            ![3, 7].contains(&header[3]),
            "RST_STREAM or GOAWAY: {payload:?}"
        );
        responses += usize::from(header[3] == 1);
    }
}
