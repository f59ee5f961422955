//! Namespace modes, mounts, devices, capabilities, ID mappings and cgroup parents.

use std::fs;
use std::path::Path;
use std::time::Duration;

use pintle_runtime::{
    ContainerSpec, Device, DeviceKind, DeviceNode, IdRange, Mount, NamespaceMode, RuntimeError,
    SandboxSpec,
};

use crate::support::{Fixture, SharedMount, words};

fn mount(source: impl AsRef<Path>, target: &str, options: &str) -> Mount {
    Mount {
        source: source.as_ref().to_owned(),
        target: target.into(),
        options: words(options),
        ..Mount::default()
    }
}

pub(crate) async fn chooses_namespaces_per_container() {
    let f = Fixture::new();
    f.sandbox("a").await;
    let both = |mode: NamespaceMode| {
        move |spec: &mut ContainerSpec| {
            spec.pid_namespace = Some(mode.clone());
            spec.ipc_namespace = Some(mode);
        }
    };
    let target = || both(NamespaceMode::Target("a-own".to_owned()));
    f.sleeper("a", "own", both(NamespaceMode::Container)).await;
    f.sleeper("a", "debugger", target()).await;
    f.sleeper("a", "pod", both(NamespaceMode::Pod)).await;
    f.sleeper("a", "node", both(NamespaceMode::Node)).await;
    f.sleeper("a", "default", |_| {}).await;
    for kind in ["pid", "ipc"] {
        let path = format!("/proc/self/ns/{kind}");
        let script = format!("readlink {path}");
        let of = async |name| f.ask("a", name, &script).await;
        let (own, pod, node) = (of("own").await, of("pod").await, of("node").await);
        assert_eq!(Path::new(&node), fs::read_link(&path).unwrap());
        assert!(
            own != pod && own != node && pod != node,
            "{own} {pod} {node}"
        );
        assert_eq!(of("debugger").await, own);
        assert_eq!(of("default").await == pod, kind == "ipc");
    }
    f.ask("a", "own", "touch /dev/shm/own").await;
    assert_eq!(f.ask("a", "debugger", "ls /dev/shm").await, "own");
    assert_eq!(f.ask("a", "pod", "ls /dev/shm").await, "");
    let init = f
        .ask("a", "pod", "grep -E '^(Name|Uid|CapPrm)' /proc/1/status")
        .await;
    let expected = "Name: pause Uid: 65535 65535 65535 65535 CapPrm: 0000000000000000";
    assert_eq!(words(&init), words(expected));

    f.runtime
        .stop_container("a", "a-own", 9, Duration::ZERO)
        .await
        .unwrap();
    assert_eq!(f.wait("a-debugger").await.code, 137);
    let mut late = f.container("a", &["true"]);
    target()(&mut late);
    let error = f.runtime.run_container("a", late).await.unwrap_err();
    let expected = r#"join the target's namespace: container "a-own" is exited"#;
    assert_eq!(error.to_string(), expected);
    f.finish().await;
}

pub(crate) async fn applies_mount_options() {
    let f = Fixture::new();
    let source = f.path("shared");
    let shared = SharedMount::new(&source);
    shared.mount("below", "file");
    f.sandbox("a").await;
    f.sleeper("a", "main", |spec| {
        spec.mounts = vec![
            Mount {
                readonly: true,
                writable_submounts: true,
                ..mount(&source, "/top", "")
            },
            Mount {
                readonly: true,
                ..mount(&source, "/all", "")
            },
            mount(&source, "/flat", "ro nosuid nodev bind"),
            Mount {
                fs_type: Some("tmpfs".to_owned()),
                ..mount("scratch", "/new", "noexec mode=710 size=64k")
            },
        ];
    })
    .await;
    let script = "for d in top top/below all all/below flat new; do touch /$d/x 2>/dev/null && echo $d; done";
    assert_eq!(f.ask("a", "main", script).await, "top/below\nnew");
    assert_eq!(f.ask("a", "main", "ls /flat/below").await, "");
    let table = f.ask("a", "main", "cat /proc/mounts").await;
    for line in [
        " /flat tmpfs ro,nosuid,nodev,",
        "scratch /new tmpfs rw,noexec,",
        "size=64k,mode=710",
    ] {
        assert!(table.contains(line), "{table}");
    }
    let mut spec = f.container("a", &["true"]);
    "a-refused".clone_into(&mut spec.id);
    spec.mounts = vec![mount(&source, "/x", "size=1m")];
    let error = f.runtime.run_container("a", spec).await.unwrap_err();
    assert_eq!(
        error.to_string(),
        r#"mount /x: unsupported option "size" for a bind mount"#
    );
    let mut spec = f.container("a", &["true"]);
    "a-private".clone_into(&mut spec.id);
    spec.mounts = vec![mount("/", "/x", "rshared")];
    let error = f.runtime.run_container("a", spec).await.unwrap_err();
    assert_eq!(error.to_string(), "mount /x: / is not on a shared mount");
    drop(shared);
    f.finish().await;
}

pub(crate) async fn mounts_images() {
    let f = Fixture::new();
    fs::create_dir_all(f.path("layer/etc")).unwrap();
    fs::write(f.path("layer/etc/made"), "replaced").unwrap();
    std::os::unix::fs::symlink("/etc", f.path("layer/config")).unwrap();
    let image = |path: &str, target: &str, layers: &[&str]| Mount {
        layers: layers.iter().map(|layer| f.path(layer)).collect(),
        ..mount(path, target, "")
    };
    f.sandbox("a").await;
    f.sleeper("a", "main", |spec| {
        spec.mounts = vec![
            image("", "/one", &["layer"]),
            image("config", "/two", &["layer", "lower"]),
            image("etc/made", "/file", &["lower"]),
        ];
    })
    .await;
    let seen = f
        .ask(
            "a",
            "main",
            "ls /one /two; cat /two/made /file; touch /one/x",
        )
        .await;
    let expected = "/one: config etc /two: group made passwd \
        replacedmadetouch: /one/x: Read-only file system";
    assert_eq!(words(&seen), words(expected));
    f.finish().await;
}

pub(crate) async fn creates_devices_as_described() {
    // /dev/loop-control, which the default filter denies. Opening it changes nothing.
    let device = |target: &str, permissions: &str| Device {
        target: target.into(),
        node: Some(DeviceNode {
            kind: DeviceKind::Char,
            major: 10,
            minor: 237,
        }),
        mode: Some(0o640),
        uid: Some(101),
        gid: Some(7),
        permissions: Some(permissions.to_owned()),
        ..Device::default()
    };
    let f = Fixture::new();
    fs::create_dir(f.path("devices")).unwrap();
    let (kind, mode) = (rustix::fs::FileType::CharacterDevice, 0o600.into());
    let zero = rustix::fs::makedev(1, 5);
    rustix::fs::mknodat(rustix::fs::CWD, f.path("devices/zero"), kind, mode, zero).unwrap();
    let directory = Device {
        source: f.path("devices"),
        target: "/dev/all".into(),
        ..Device::default()
    };
    f.sandbox("a").await;
    f.sleeper("a", "r", |spec| {
        spec.devices = vec![device("/dev/gpu/0", "r"), directory];
    })
    .await;
    f.sleeper("a", "w", |spec| {
        spec.devices = vec![device("/dev/gpu/0", "wm")];
    })
    .await;
    let nodes = f
        .ask(
            "a",
            "r",
            "stat -c '%A %u %g %t %T' /dev/gpu/0 /dev/all/zero",
        )
        .await;
    assert_eq!(nodes, "crw-r----- 101 7 a ed\ncrw------- 0 0 1 5");
    for (name, allowed, denied) in [("r", '<', '>'), ("w", '>', '<')] {
        let open = async |way| f.ask("a", name, &format!("true {way}/dev/gpu/0")).await;
        assert!(!open(allowed).await.contains("not permitted"));
        assert!(open(denied).await.contains("not permitted"));
    }
    f.finish().await;
}

pub(crate) async fn devices_keep_the_hosts_owner_group_and_mode() {
    use rustix::fs::FileType::{BlockDevice, CharacterDevice};
    use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
    let f = Fixture::new();
    fs::create_dir_all(f.path("host/dri")).unwrap();
    // Only the character devices are opened, and they are /dev/zero.
    for (name, kind, mode, uid, gid) in [
        ("disk", BlockDevice, 0o640, 0, 6),
        ("no-udev", BlockDevice, 0o600, 0, 0),
        ("serial", CharacterDevice, 0o660, 7, 20),
        ("dri/render", CharacterDevice, 0o660, 0, 70_000),
    ] {
        let (path, number) = (f.path("host").join(name), rustix::fs::makedev(1, 5));
        rustix::fs::mknodat(rustix::fs::CWD, &path, kind, 0o600.into(), number).unwrap();
        std::os::unix::fs::chown(&path, Some(uid), Some(gid)).unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(mode)).unwrap();
    }
    let device = |name: &str, target: &str| Device {
        source: f.path("host").join(name),
        target: Path::new("/dev").join(target),
        ..Device::default()
    };
    let mut devices = ["disk", "no-udev", "serial", "dri"]
        .map(|it| device(it, it))
        .to_vec();
    devices.push(Device {
        node: Some(DeviceNode {
            kind: DeviceKind::Char,
            major: 1,
            minor: 5,
        }),
        mode: Some(0o660),
        ..device("serial", "cdi")
    });
    f.sandbox("a").await;
    f.sandbox_with("b", |spec| spec.user_namespace = Some(IdRange::default()))
        .await;
    for (pod, render) in [("a", 70_000), ("b", 0)] {
        for (name, gid, groups, opens) in [
            ("member", 1000, vec![20], true),
            ("stranger", 1000, vec![], false),
            ("default", 0, vec![], true),
        ] {
            f.sleeper(pod, name, |spec| {
                spec.devices.clone_from(&devices);
                (spec.user.uid, spec.user.gid) = (Some(1000), Some(gid));
                spec.user.supplementary_groups = groups;
            })
            .await;
            let said = f.ask(pod, name, "true <>/dev/serial").await;
            assert_eq!(said.is_empty(), opens, "{pod} {name}: {said}");
        }
        let script = "cd /dev; stat -c '%a %u:%g' disk no-udev serial dri/render cdi";
        let expected = format!("640 0:6\n660 0:0\n660 7:20\n660 0:{render}\n660 7:20");
        assert_eq!(f.ask(pod, "member", script).await, expected);
    }

    f.sleeper("a", "privileged", |spec| spec.privileged = true)
        .await;
    for entry in fs::read_dir("/dev").unwrap().flatten() {
        let (host, path) = (entry.metadata().unwrap(), entry.path());
        // The standard nodes and the terminals are the container's own.
        if host.gid() != 0 && host.rdev() != 0 && rustix::fs::major(host.rdev()) > 5 {
            let script = format!("stat -c %g {}", path.display());
            assert_eq!(
                f.ask("a", "privileged", &script).await,
                host.gid().to_string()
            );
            break;
        }
    }
    f.finish().await;
}

pub(crate) async fn raises_ambient_capabilities() {
    let f = Fixture::new();
    f.sandbox("a").await;
    f.sleeper("a", "main", |spec| {
        spec.user.uid = Some(101);
        spec.capabilities_drop = words("ALL");
        spec.capabilities_add = words("CHOWN");
        spec.capabilities_ambient = words("NET_ADMIN");
    })
    .await;
    let expected = "CapEff: 0000000000001000 CapBnd: 0000000000001001 CapAmb: 0000000000001000";
    for pid in ["1", "self"] {
        let script = format!("grep -E 'Cap(Eff|Bnd|Amb)' /proc/{pid}/status");
        assert_eq!(words(&f.ask("a", "main", &script).await), words(expected));
    }
    f.finish().await;
}

pub(crate) async fn maps_the_given_ids() {
    let f = Fixture::new();
    let range = IdRange {
        first: 1000,
        length: 100_000,
    };
    f.sandbox_with("a", |spec| {
        spec.user_namespace = Some(range);
        spec.share_process_namespace = true;
    })
    .await;
    f.sleeper("a", "main", |spec| {
        spec.user.uid = Some(99_999);
        spec.mounts = vec![
            mount(f.path("lower/etc"), "/mapped", ""),
            Mount {
                unmapped: true,
                ..mount(f.path("lower/etc"), "/unmapped", "")
            },
            Mount {
                layers: vec![f.path("lower")],
                ..mount("etc", "/image", "")
            },
        ];
    })
    .await;
    let script = "cat /proc/self/uid_map; id -u; stat -c %u / /mapped /unmapped /image/made";
    let seen = f.ask("a", "main", script).await;
    assert_eq!(words(&seen), words("0 1000 100000 99999 0 0 65534 0"));
    let with_host_network = SandboxSpec {
        pod_uid: "b".to_owned(),
        user_namespace: Some(range),
        host_network: true,
        ..SandboxSpec::default()
    };
    let refused = f.runtime.run_sandbox(with_host_network).await;
    assert!(
        matches!(refused, Err(RuntimeError::Invalid { .. })),
        "{refused:?}"
    );
    f.finish().await;
}

pub(crate) async fn honours_a_cgroup_parent() {
    // A second instance lends its tree, and removes it whatever happens.
    let (mut f, other) = (Fixture::new(), Fixture::new());
    let root = other.runtime.cgroups().root().to_owned();
    let parent = Path::new("/")
        .join(root.file_name().unwrap())
        .join("kubepods/x");
    f.sandbox_with("a", |spec| spec.cgroup.parent = Some(parent))
        .await;
    f.sleeper("a", "main", |_| {}).await;
    let cgroup = root.join("kubepods/x/poda");
    let pid = f.runtime.container("a-main").unwrap().1.pid;
    let members = fs::read_to_string(cgroup.join("a-main/cgroup.procs")).unwrap();
    assert_eq!(members.trim(), pid.to_string());
    f.restart_agent();
    f.runtime.remove_sandbox("a").await.unwrap();
    assert!(!cgroup.exists());
    for parent in ["system.slice", "/a/../../b"] {
        let mut spec = SandboxSpec::default();
        "b".clone_into(&mut spec.id);
        spec.cgroup.parent = Some(parent.into());
        let refused = f.runtime.run_sandbox(spec).await;
        assert!(
            matches!(refused, Err(RuntimeError::Invalid { .. })),
            "{refused:?}"
        );
    }
    f.finish().await;
    other.finish().await;
}
