//! What a hostile image or pod cannot do to the host. `tests/advisories` names these cases.
//!
//! Where a guard fails, a case reaches only marker files of its own, or only looks.

use std::fs;
use std::os::unix::fs::{FileExt, MetadataExt, symlink};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use pintle_runtime::{ContainerSpec, ExecSpec, HookStage, Mount, NamespaceMode};
use rustix::fs::{CWD, FileType, Mode, RenameFlags, StatVfsMountFlags};

use crate::hooks::hook;
use crate::support::{Fixture, eventually, read_until, words};

/// A fixture with the sandbox `a`, an empty directory `volume`, and the file `host/marker`.
async fn fixture() -> Fixture {
    let f = Fixture::new();
    f.sandbox("a").await;
    for directory in ["volume", "host"] {
        fs::create_dir(f.path(directory)).unwrap();
    }
    fs::write(f.path("host/marker"), "marker").unwrap();
    f
}

async fn finish(f: Fixture) {
    assert_eq!(fs::read_dir(f.path("host")).unwrap().count(), 1);
    assert_eq!(fs::read_to_string(f.path("host/marker")).unwrap(), "marker");
    assert_eq!(fs::metadata(f.path("host/marker")).unwrap().uid(), 0);
    f.finish().await;
}

/// Where to create a file that only this container's image has.
fn in_image(spec: &ContainerSpec, path: &str) -> PathBuf {
    let path = spec.rootfs.upper.join(path);
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    path
}

fn mount(spec: &mut ContainerSpec, source: impl Into<PathBuf>, target: &str) {
    spec.mounts.push(Mount {
        source: source.into(),
        target: target.into(),
        ..Mount::default()
    });
}

/// Asserts that a container does not start, and why.
async fn refused(f: &Fixture, reason: &str, change: impl FnOnce(&mut ContainerSpec)) {
    let mut spec = f.container("a", &["true"]);
    "a-refused".clone_into(&mut spec.id);
    change(&mut spec);
    let error = f.runtime.run_container("a", spec).await.expect_err(reason);
    assert!(error.to_string().contains(reason), "{reason}: {error}");
}

/// A path below /proc/PID of a container's first process.
fn of_process(f: &Fixture, name: &str, path: &str) -> PathBuf {
    let (_, container) = f.runtime.container(&format!("a-{name}")).unwrap();
    format!("/proc/{}/{path}", container.pid).into()
}

fn is_read_only(path: &Path) -> bool {
    let flags = rustix::fs::statvfs(path).unwrap().f_flag;
    flags.contains(StatVfsMountFlags::RDONLY)
}

fn assert_masked(f: &Fixture, name: &str) {
    let existing = |paths: Vec<String>| -> Vec<PathBuf> {
        let paths = paths.iter().filter(|path| Path::new(path).exists());
        let paths: Vec<_> = paths
            .map(|path| of_process(f, name, &format!("root{path}")))
            .collect();
        assert!(paths.len() > 2, "{paths:?}");
        for path in &paths {
            assert!(is_read_only(path), "{}", path.display());
        }
        paths
    };
    existing(pintle_runtime::default_readonly_paths());
    for path in existing(pintle_runtime::default_masked_paths()) {
        let is_null = fs::metadata(&path).unwrap().rdev() == rustix::fs::makedev(1, 3);
        let is_empty = fs::read_dir(&path).is_ok_and(|entries| entries.count() == 0);
        assert!(is_null || is_empty, "{}", path.display());
    }
}

pub(crate) async fn proc_sys_and_dev_need_real_directories() {
    let f = fixture().await;
    for name in ["proc", "sys", "dev"] {
        let reason = format!("mount /{name}: must be mounted on ordinary directory");
        for target in ["/data/link".into(), f.path("host")] {
            refused(&f, &reason, |spec| {
                symlink("/tmp", in_image(spec, "data/link")).unwrap();
                symlink(target, in_image(spec, name)).unwrap();
                mount(spec, f.path("volume"), "/data");
            })
            .await;
        }
        refused(&f, &reason, |spec| {
            fs::write(in_image(spec, name), "").unwrap();
        })
        .await;
    }
    finish(f).await;
}

pub(crate) async fn volumes_cover_neither_proc_nor_the_root() {
    let f = fixture().await;
    for (target, reason) in [
        ("/proc", "not of type proc"),
        ("/proc/sys", "inside /proc"),
        ("/tmp/../proc/self/attr", "inside /proc"),
        ("/", "cover the root"),
    ] {
        for path in [target, "/alias"] {
            refused(&f, reason, |spec| {
                symlink(target, in_image(spec, "alias")).unwrap();
                mount(spec, f.path("volume"), path);
            })
            .await;
        }
    }
    refused(&f, "inside /proc", |spec| {
        mount(spec, f.path("volume"), "/proc/new");
    })
    .await;
    refused(&f, "not of type proc", |spec| {
        spec.image_volumes.push("/proc".into());
    })
    .await;

    f.sleeper("a", "lxcfs", |spec| {
        mount(spec, f.path("host/marker"), "/proc/meminfo");
        mount(spec, f.path("volume"), "/processes");
    })
    .await;
    assert_eq!(f.ask("a", "lxcfs", "cat /proc/meminfo").await, "marker");
    f.sleeper("a", "monitor", |spec| {
        mount(spec, "/proc", "/proc");
        mount(spec, "/sys", "/sys");
    })
    .await;
    assert_masked(&f, "monitor");
    finish(f).await;
}

pub(crate) async fn default_masks_cover_proc_and_sys() {
    let f = fixture().await;
    f.sleeper("a", "main", |_| {}).await;
    assert_masked(&f, "main");
    for path in ["root/sys", "root/sys/fs/cgroup"] {
        assert!(is_read_only(&of_process(&f, "main", path)), "{path}");
    }
    let said = f.ask(
        "a",
        "main",
        "unshare -Urmpf mount -t proc proc /tmp || echo refused",
    );
    assert!(
        said.await.ends_with("refused"),
        "a second procfs has no masks"
    );
    finish(f).await;
}

pub(crate) async fn masks_and_stdin_ignore_a_replaced_dev_null() {
    let f = fixture().await;
    for name in ["missing", "symlink"] {
        if name == "symlink" {
            symlink("/marker", f.path("volume/null")).unwrap();
        }
        f.sleeper("a", name, |spec| {
            spec.user.uid = Some(1000);
            mount(spec, f.path("volume"), "/dev");
            mount(spec, f.path("host/marker"), "/marker");
        })
        .await;
        assert_masked(&f, name);
        assert_eq!(f.ask("a", name, "wc -c").await, "0");
    }
    finish(f).await;
}

pub(crate) async fn the_hosts_devices_are_out_of_reach() {
    let f = fixture().await;
    f.sleeper("a", "main", |_| {}).await;
    let script =
        "for file in /proc/1/fd/0 /dev/stdin; do [ $file -ef /dev/null ] && echo own; done";
    assert_eq!(f.ask("a", "main", script).await, "own\nown");
    let said = f
        .ask("a", "main", "mknod /dev/host c 5 1 && true </dev/host")
        .await;
    assert!(said.contains("Operation not permitted"), "{said}");
    finish(f).await;
}

pub(crate) async fn terminals_ignore_replaced_paths() {
    let f = fixture().await;
    let on_terminal = || ExecSpec {
        args: words("tty"),
        tty: true,
        ..ExecSpec::default()
    };
    f.sleeper("a", "main", |spec| {
        mount(spec, f.path("host/marker"), "/marker");
    })
    .await;
    assert_eq!(f.ask("a", "main", "ln -s /marker /dev/console").await, "");
    let session = f.runtime.exec("a", "a-main", on_terminal()).await.unwrap();
    read_until(&session.terminal.unwrap(), "/dev/pts/0").await;
    assert!(of_process(&f, "main", "root/marker").is_file());
    assert_eq!(f.ask("a", "main", "ln -sf /marker /dev/ptmx").await, "");
    let error = f
        .runtime
        .exec("a", "a-main", on_terminal())
        .await
        .unwrap_err();
    assert!(error.to_string().contains("invalid /dev/ptmx"), "{error}");

    // The terminal's name leads to the marker, while the multiplexer is real.
    fs::create_dir(f.path("volume/pts")).unwrap();
    fs::write(f.path("volume/console"), "").unwrap();
    symlink("/marker", f.path("volume/pts/0")).unwrap();
    symlink("/real/ptmx", f.path("volume/ptmx")).unwrap();
    f.sleeper("a", "first", |spec| {
        (spec.tty, spec.user.uid) = (true, Some(1000));
        mount(spec, "devpts", "/real");
        spec.mounts[0].fs_type = Some("devpts".to_owned());
        mount(spec, f.path("volume"), "/dev");
        mount(spec, f.path("host/marker"), "/marker");
    })
    .await;
    let console = fs::metadata(of_process(&f, "first", "root/dev/console")).unwrap();
    assert_eq!(console.rdev(), rustix::fs::makedev(136, 0));
    finish(f).await;
}

pub(crate) async fn mount_targets_stay_inside_the_root() {
    let f = fixture().await;
    let (directory, link) = (f.path("volume/a"), f.path("volume/b"));
    fs::create_dir(&directory).unwrap();
    symlink(f.path("host"), &link).unwrap();
    let spec = |target: &str| {
        let mut spec = f.container("a", &["true"]);
        symlink(f.path("host"), in_image(&spec, "out")).unwrap();
        mount(&mut spec, f.path("volume"), "/v");
        mount(
            &mut spec,
            f.path("lower/etc/made"),
            &format!("{target}/new/file"),
        );
        spec.image_volumes.push("/out".into());
        spec.cwd = format!("{target}/cwd").into();
        spec
    };
    for target in ["/out", "/v/b"] {
        let mut spec = spec(target);
        spec.args = words("cat /out/marker");
        assert_eq!(f.run_spec("a", spec).await.code, 1);
        f.runtime.remove_container("a", "a-main").await.unwrap();
    }
    // As another container of the pod could.
    let done = Arc::new(AtomicBool::new(false));
    let is_done = done.clone();
    let swapper = std::thread::spawn(move || {
        while !is_done.load(Ordering::Relaxed) {
            rustix::fs::renameat_with(CWD, &directory, CWD, &link, RenameFlags::EXCHANGE).unwrap();
        }
    });
    for round in 0..10 {
        let mut spec = spec(&format!("/v/a/{round}"));
        spec.id = format!("a-{round}");
        let _may_lose_the_race = f.runtime.run_container("a", spec).await;
    }
    done.store(true, Ordering::Relaxed);
    swapper.join().unwrap();
    finish(f).await;
}

pub(crate) async fn shared_memory_is_not_taken_from_a_symlink() {
    let f = fixture().await;
    symlink("/proc", f.path("volume/shm")).unwrap();
    f.sleeper("a", "main", |spec| mount(spec, f.path("volume"), "/dev"))
        .await;
    refused(&f, "open the pod's /dev/shm", |spec| {
        spec.ipc_namespace = Some(NamespaceMode::Target("a-main".to_owned()));
    })
    .await;
    finish(f).await;
}

pub(crate) async fn the_shims_descriptors_are_out_of_reach() {
    let f = fixture().await;
    f.sleeper("a", "main", |_| {}).await;
    let mut open = 0;
    for fd in 3..32 {
        let spec = ExecSpec {
            args: vec![format!("/proc/self/fd/{fd}")],
            ..ExecSpec::default()
        };
        let error = f.runtime.exec("a", "a-main", spec).await.unwrap_err();
        open += u32::from(!error.to_string().contains("no such file"));
    }
    assert_eq!(open, 1, "only the socket that reports errors");
    for cwd in ["/proc/self/fd/4", "/proc/self/root/tmp"] {
        refused(&f, "working directory", |spec| spec.cwd = cwd.into()).await;
    }
    let script = "rm -r /work && ln -s /proc/self/cwd /work";
    assert_eq!(f.ask("a", "main", script).await, "");
    let spec = ExecSpec {
        args: words("true"),
        ..ExecSpec::default()
    };
    let error = f.runtime.exec("a", "a-main", spec).await.unwrap_err();
    assert!(error.to_string().contains("working directory"), "{error}");
    finish(f).await;
}

pub(crate) async fn a_starting_process_is_hidden_from_the_container() {
    let f = fixture().await;
    // The hook runs as the container's root, beside the process that has not executed yet.
    let script = "readlink /proc/self/exe && ! readlink /proc/1/exe && ! cat /proc/1/environ";
    f.sleeper("a", "main", |spec| {
        spec.hooks.push(hook(HookStage::StartContainer, script));
    })
    .await;
    finish(f).await;
}

pub(crate) async fn node_binary_is_read_only() {
    use rustix::mount::{MountFlags, OpenTreeFlags, mount_remount, open_tree};
    let f = fixture().await;
    let shim = f.runtime.sandbox("a").unwrap().sandbox.unwrap().shim_pid;
    // What /proc/self/exe is for the shim's children.
    let exe = PathBuf::from(format!("/proc/{shim}/exe"));
    assert!(is_read_only(&exe));
    let inode = |path: &Path| fs::metadata(path).map(|it| (it.dev(), it.ino())).unwrap();
    assert_eq!(inode(&exe), inode(Path::new("/proc/self/exe")), "no copy");
    mount_remount(&exe, MountFlags::BIND, "").unwrap_err();
    open_tree(CWD, &exe, OpenTreeFlags::OPEN_TREE_CLONE).unwrap_err();
    finish(f).await;
}

pub(crate) async fn non_root_checks_the_resolved_uid() {
    let f = fixture().await;
    let run_as = |spec: &mut ContainerSpec, user: &str| {
        let passwd =
            "1000:x:0:0::/:\n4294967296:x:0:0::/:\ntoor:x:0:0::/:\nnone:x:4294967295:1::/:\n";
        fs::write(in_image(spec, "etc/passwd"), passwd).unwrap();
        fs::write(in_image(spec, "etc/group"), "1:x:0:\n").unwrap();
        (spec.user.user, spec.user.non_root) = (Some(user.to_owned()), true);
    };
    for user in ["00", "+0", "toor"] {
        refused(&f, "would run as root", |spec| run_as(spec, user)).await;
    }
    for user in ["4294967295", "4294967296", "none", "1:4294967295"] {
        refused(&f, "invalid ID", |spec| run_as(spec, user)).await;
    }
    f.sleeper("a", "main", |spec| run_as(spec, "1000:1")).await;
    assert_eq!(f.ask("a", "main", "stat -c %u:%g /proc/1").await, "1000:1");
    finish(f).await;
}

pub(crate) async fn exec_keeps_the_ids_of_the_first_process() {
    let f = fixture().await;
    f.sleeper("a", "main", |spec| spec.user.user = Some("web".to_owned()))
        .await;
    fs::write(of_process(&f, "main", "root/etc/passwd"), "web:x:0:0::/:").unwrap();
    fs::write(of_process(&f, "main", "root/etc/group"), "disk:x:6:web").unwrap();
    let said = f.ask("a", "main", "echo $(id -u) $(id -G) $HOME").await;
    assert_eq!(said, "101 102 7 /srv");
    finish(f).await;
}

pub(crate) async fn primary_group_is_a_supplementary_group() {
    let f = fixture().await;
    f.sleeper("a", "main", |spec| spec.user.user = Some("5:6".to_owned()))
        .await;
    let said = f
        .ask(
            "a",
            "main",
            "grep -h Groups /proc/1/status /proc/self/status",
        )
        .await;
    assert_eq!(words(&said), words("Groups: 6 Groups: 6"));
    finish(f).await;
}

pub(crate) async fn inheritable_capabilities_are_empty() {
    let f = fixture().await;
    for (name, privileged) in [("default", false), ("privileged", true)] {
        f.sleeper("a", name, |spec| spec.privileged = privileged)
            .await;
        let said = f
            .ask("a", name, "grep -h CapInh /proc/1/status /proc/self/status")
            .await;
        assert_eq!(said, ["CapInh:\t0000000000000000"; 2].join("\n"));
    }
    finish(f).await;
}

pub(crate) async fn account_files_are_regular_and_bounded() {
    let f = fixture().await;
    for file in ["etc/passwd", "etc/group"] {
        let reason = format!("read /{file}: not a regular file");
        refused(&f, &reason, |spec| {
            rustix::fs::mknodat(CWD, in_image(spec, file), FileType::Fifo, Mode::RUSR, 0).unwrap();
        })
        .await;
        for target in ["/dev/null", "/proc/self/environ", "/tmp"] {
            refused(&f, &reason, |spec| {
                symlink(target, in_image(spec, file)).unwrap();
            })
            .await;
        }
        refused(&f, "larger than 10 MiB", |spec| {
            let sparse = fs::File::create(in_image(spec, file)).unwrap();
            sparse.set_len((10 << 20) + 1).unwrap();
        })
        .await;
    }
    finish(f).await;
}

pub(crate) async fn account_files_resolve_inside_the_root() {
    let f = fixture().await;
    let outside = f.path("volume/passwd");
    fs::write(&outside, "marker:x:1:1::/:").unwrap();
    let link = |spec: &mut ContainerSpec, target: &Path| {
        symlink(target, in_image(spec, "etc/passwd")).unwrap();
        spec.user.user = Some("marker".to_owned());
    };
    refused(&f, "unable to find user", |spec| link(spec, &outside)).await;
    refused(&f, "symbolic links", |spec| {
        link(spec, Path::new("/proc/self/fd/2"));
    })
    .await;
    // As in images that Nix builds.
    f.sleeper("a", "main", |spec| {
        fs::copy(&outside, in_image(spec, "store/passwd")).unwrap();
        link(spec, Path::new("/store/passwd"));
    })
    .await;
    assert_eq!(f.ask("a", "main", "id -u").await, "1");
    finish(f).await;
}

pub(crate) async fn a_start_that_hangs_can_be_stopped() {
    let f = fixture().await;
    for whole_sandbox in [false, true] {
        let mut spec = f.container("a", &["true"]);
        let hanging = spec.rootfs.upper.join("hanging");
        spec.hooks = vec![hook(
            HookStage::StartContainer,
            "touch /hanging; sleep 1000",
        )];
        f.runtime.create_container("a", spec).await.unwrap();
        let stop = async {
            eventually("the start hangs", async || hanging.exists()).await;
            if whole_sandbox {
                return f.runtime.remove_sandbox("a").await.unwrap();
            }
            let stop = (f.runtime).stop_container("a", "a-main", libc::SIGTERM, Duration::ZERO);
            assert_ne!(stop.await.unwrap().code, 0);
            f.runtime.remove_container("a", "a-main").await.unwrap();
        };
        let both =
            Box::pin(async { tokio::join!(f.runtime.start_container("a", "a-main"), stop).1 });
        tokio::time::timeout(Duration::from_mins(1), both)
            .await
            .unwrap();
    }
    finish(f).await;
}

pub(crate) async fn a_container_exits_while_another_floods_its_output() {
    let f = fixture().await;
    f.sleeper("a", "main", |spec| {
        spec.pid_namespace = Some(NamespaceMode::Pod);
    })
    .await;
    f.sleeper("a", "flood", |spec| {
        spec.pid_namespace = Some(NamespaceMode::Pod);
        let script = format!("yes {} >/proc/2/fd/1", "flood".repeat(20));
        spec.args = vec!["sh".to_owned(), "-c".to_owned(), script];
    })
    .await;
    f.wait_log("a", "flood").await;
    let stop = (f.runtime).stop_container("a", "a-main", libc::SIGKILL, Duration::ZERO);
    let exit = tokio::time::timeout(Duration::from_mins(1), stop).await;
    assert_eq!(exit.unwrap().unwrap().code, 137);
    finish(f).await;
}

pub(crate) async fn detached_clients_leave_no_descriptor() {
    let f = fixture().await;
    f.sleeper("a", "main", |_| {}).await;
    let shim = f.runtime.sandbox("a").unwrap().sandbox.unwrap().shim_pid;
    let descriptors = || fs::read_dir(format!("/proc/{shim}/fd")).unwrap().count();
    let before = descriptors();
    for _ in 0..20 {
        f.runtime.attach("a", "a-main", false).await.unwrap();
    }
    eventually(
        "only the last client's pipes and tails remain",
        async || descriptors() <= before + 4,
    )
    .await;
    finish(f).await;
}

pub(crate) async fn logs_go_only_to_regular_files() {
    let f = fixture().await;
    let (link, fifo) = (f.path("volume/link"), f.path("volume/fifo"));
    symlink(f.path("host/marker"), &link).unwrap();
    rustix::fs::mknodat(CWD, &fifo, FileType::Fifo, Mode::WUSR, 0).unwrap();
    for path in [link, fifo] {
        refused(&f, "open log", |spec| spec.log_path = path).await;
    }
    finish(f).await;
}

pub(crate) async fn image_volumes_keep_sparse_files_sparse() {
    let f = fixture().await;
    let original = f.path("lower/tmp/sparse");
    let file = fs::File::create(&original).unwrap();
    file.set_len(32 << 20).unwrap();
    file.write_all_at(b"marker", 9_000_000).unwrap();
    f.sleeper("a", "main", |spec| spec.image_volumes.push("/tmp".into()))
        .await;
    let copy = of_process(&f, "main", "root/tmp/sparse");
    assert!(fs::metadata(&copy).unwrap().blocks() * 512 < 8 << 20);
    assert!(fs::read(copy).unwrap() == fs::read(original).unwrap());
    finish(f).await;
}
