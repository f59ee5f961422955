//! The runtime against real shims: start, exit, logs, exec, adoption, removal.
//!
//! Needs root and a static busybox. The binary is its own shim:
//! `runtime shim`. `runtime NAME` runs the cases whose name contains NAME.
#![expect(
    clippy::unwrap_used,
    clippy::print_stdout,
    reason = "a test reports and fails loudly"
)]

mod cgroups;
mod hooks;
mod isolation;
mod options;
mod processes;
mod propagation;
mod spawner;
mod steps;
mod support;

use std::process::ExitCode;
use std::time::{Duration, Instant};

use cgroups::{
    containers_have_the_hosts_transparent_huge_pages, exec_joins_the_cgroup_of_the_first_process,
    only_privileged_containers_have_the_hosts_cgroup_namespace,
    shims_run_outside_their_pods_cgroup,
};
use hooks::{a_failing_hook_fails_the_start, runs_hooks_at_every_stage};
use isolation::{
    a_container_exits_while_another_floods_its_output, a_start_that_hangs_can_be_stopped,
    a_starting_process_is_hidden_from_the_container, account_files_are_regular_and_bounded,
    account_files_resolve_inside_the_root, default_masks_cover_proc_and_sys,
    detached_clients_leave_no_descriptor, exec_keeps_the_ids_of_the_first_process,
    image_volumes_keep_sparse_files_sparse, inheritable_capabilities_are_empty,
    logs_go_only_to_regular_files, masks_and_stdin_ignore_a_replaced_dev_null,
    mount_targets_stay_inside_the_root, node_binary_is_read_only, non_root_checks_the_resolved_uid,
    primary_group_is_a_supplementary_group, proc_sys_and_dev_need_real_directories,
    shared_memory_is_not_taken_from_a_symlink, terminals_ignore_replaced_paths,
    the_hosts_devices_are_out_of_reach, the_shims_descriptors_are_out_of_reach,
    volumes_cover_neither_proc_nor_the_root,
};
use libtest_mimic::{Arguments, Trial};
use options::{
    applies_mount_options, chooses_namespaces_per_container, creates_devices_as_described,
    devices_keep_the_hosts_owner_group_and_mode, honours_a_cgroup_parent, maps_the_given_ids,
    mounts_images, raises_ambient_capabilities,
};
use pintle_runtime::{
    ContainerStatus, ExecSpec, Mount, Propagation, RuntimeError, RuntimeEvent, Seccomp,
};
use processes::{
    a_hooks_child_may_go_on_writing, a_process_starts_as_with_runc,
    a_seccomp_agent_gets_the_listener_of_each_process,
};
use propagation::no_mount_is_missed_during_the_start;
use spawner::{
    shims_of_one_spawner_share_nothing_of_their_pods, the_pods_init_sees_only_its_shared_memory,
    the_spawner_is_replaced_and_exits_with_the_agent,
};
use steps::{
    a_failed_start_leaves_an_exited_container, a_stopped_sandbox_stays_until_removed,
    creates_and_starts_in_two_steps, exec_sync_kills_what_is_not_awaited,
    refuses_what_an_older_shim_would_ignore, reopens_the_log,
};
use support::{Fixture, free};

type Case = (
    &'static str,
    fn() -> std::pin::Pin<Box<dyn Future<Output = ()>>>,
);

macro_rules! cases {
    ($($name:ident)*) => { &[$((stringify!($name), || Box::pin($name()))),*] };
}

const CASES: &[Case] = cases![
    runs_and_logs
    exit_codes_and_signals
    names_what_cannot_be_executed
    isolates_the_container
    applies_user_and_capabilities
    filters_system_calls
    a_seccomp_agent_gets_the_listener_of_each_process
    a_process_starts_as_with_runc
    a_hooks_child_may_go_on_writing
    mounts_volumes
    fills_image_volumes
    propagates_mounts
    no_mount_is_missed_during_the_start
    keeps_devices_away
    gives_privileged_containers_the_host
    sizes_shared_memory_and_sets_sysctls
    rotates_logs
    execs_with_pipes
    execs_on_a_terminal
    commands_end_with_their_process_or_their_timeout
    runs_on_a_terminal
    attaches
    an_attached_client_gets_what_was_in_flight_at_the_exit
    stops_gracefully_then_hard
    stops_with_a_realtime_signal
    shares_namespaces_between_containers
    shares_one_pid_namespace
    survives_the_agent
    cleans_up_after_a_dead_shim
    creates_and_starts_in_two_steps
    a_failed_start_leaves_an_exited_container
    a_stopped_sandbox_stays_until_removed
    refuses_what_an_older_shim_would_ignore
    exec_sync_kills_what_is_not_awaited
    reopens_the_log
    chooses_namespaces_per_container
    applies_mount_options
    mounts_images
    creates_devices_as_described
    devices_keep_the_hosts_owner_group_and_mode
    raises_ambient_capabilities
    maps_the_given_ids
    honours_a_cgroup_parent
    containers_have_the_hosts_transparent_huge_pages
    exec_joins_the_cgroup_of_the_first_process
    only_privileged_containers_have_the_hosts_cgroup_namespace
    shims_run_outside_their_pods_cgroup
    runs_hooks_at_every_stage
    a_failing_hook_fails_the_start
    the_spawner_is_replaced_and_exits_with_the_agent
    start_is_fast
];

/// `cargo xtask vm` runs these on other kernels too.
const ISOLATION: &[Case] = cases![
    proc_sys_and_dev_need_real_directories
    volumes_cover_neither_proc_nor_the_root
    default_masks_cover_proc_and_sys
    masks_and_stdin_ignore_a_replaced_dev_null
    the_hosts_devices_are_out_of_reach
    terminals_ignore_replaced_paths
    mount_targets_stay_inside_the_root
    shared_memory_is_not_taken_from_a_symlink
    the_shims_descriptors_are_out_of_reach
    a_starting_process_is_hidden_from_the_container
    node_binary_is_read_only
    shims_of_one_spawner_share_nothing_of_their_pods
    the_pods_init_sees_only_its_shared_memory
    non_root_checks_the_resolved_uid
    exec_keeps_the_ids_of_the_first_process
    primary_group_is_a_supplementary_group
    inheritable_capabilities_are_empty
    account_files_are_regular_and_bounded
    account_files_resolve_inside_the_root
    a_start_that_hangs_can_be_stopped
    a_container_exits_while_another_floods_its_output
    detached_clients_leave_no_descriptor
    logs_go_only_to_regular_files
    image_volumes_keep_sparse_files_sparse
];

fn main() -> ExitCode {
    let mut args = std::env::args_os().skip(1);
    if args.next().is_some_and(|first| first == "shim") {
        return pintle_shim::main(args);
    }
    let cases = CASES.iter().map(|case| ("", case));
    let isolation = ISOLATION.iter().map(|case| ("isolation::", case));
    let trials = cases.chain(isolation).map(|(prefix, case)| {
        Trial::test(format!("{prefix}{}", case.0), || {
            run(case);
            Ok(())
        })
    });
    let mut arguments = Arguments::from_args();
    // Cases run side by side only as processes of their own, under nextest.
    arguments.test_threads = Some(1);
    libtest_mimic::run(&arguments, trials.collect()).exit_code()
}

fn run((_, case): &Case) {
    // Hooks run the machine's busybox, and containers a static one.
    if pintle_needs::root()
        && pintle_needs::installed("/bin/busybox", "/bin/busybox")
        && pintle_needs::installed("a static busybox", support::static_busybox())
    {
        support::leave_the_hosts_mounts();
        let mut runtime = tokio::runtime::Builder::new_multi_thread();
        let runtime = runtime.worker_threads(2).enable_all().build().unwrap();
        runtime.block_on(case());
    }
}

async fn runs_and_logs() {
    let f = Fixture::new();
    f.sandbox("a").await;
    let exit = f
        .run("a", "echo out; echo err >&2; printf last; cat /etc/made")
        .await;
    assert_eq!((exit.code, exit.signal), (0, None));
    let log = f.log("a");
    assert!(log.contains(" stdout F out\n"), "{log}");
    assert!(log.contains(" stderr F err\n"), "{log}");
    // Each stream is in order; two pipes are not ordered against each other.
    let last = log.lines().rfind(|line| line.contains(" stdout "));
    assert!(
        last.is_some_and(|line| line.ends_with(" stdout P lastmade")),
        "{log}"
    );
    let listed = f.runtime.list();
    let [sandbox] = listed.as_slice() else {
        panic!("{listed:?}")
    };
    assert!(sandbox.alive);
    assert!(matches!(
        sandbox.containers[0].state,
        ContainerStatus::Exited(_)
    ));
    f.runtime.remove_container("a", "a-main").await.unwrap();
    assert!(f.runtime.sandbox("a").unwrap().containers.is_empty());
    f.finish().await;
}

async fn exit_codes_and_signals() {
    let f = Fixture::new();
    f.sandbox("a").await;
    assert_eq!(f.run("a", "exit 7").await.code, 7);
    f.runtime.remove_container("a", "a-main").await.unwrap();
    let mut spec = f.container("a", &["sleep", "1000"]);
    "a-two".clone_into(&mut spec.id);
    f.runtime.run_container("a", spec).await.unwrap();
    f.runtime
        .signal_container("a", "a-two", libc::SIGKILL)
        .await
        .unwrap();
    let exit = f.wait("a-two").await;
    assert_eq!((exit.code, exit.signal), (137, Some(9)));
    f.finish().await;
}

async fn names_what_cannot_be_executed() {
    let f = Fixture::new();
    f.sandbox("a").await;
    for (program, words) in [
        (
            "nonesuch",
            r#"exec: "nonesuch": executable file not found in $PATH"#,
        ),
        (
            "/nonesuch",
            r#"exec: "/nonesuch": stat /nonesuch: no such file or directory"#,
        ),
        ("/etc/made", r#"exec: "/etc/made": permission denied"#),
        ("/etc", r#"exec: "/etc": is a directory"#),
    ] {
        let error = f
            .runtime
            .run_container("a", f.container("a", &[program]))
            .await;
        let Err(error @ RuntimeError::Refused(_)) = error else {
            panic!("{error:?}")
        };
        assert_eq!(error.to_string(), words);
    }
    let mut spec = f.container("a", &["true"]);
    spec.user.user = Some("nobody".to_owned());
    let error = f.runtime.run_container("a", spec).await.unwrap_err();
    assert!(
        error.to_string().contains("unable to find user nobody"),
        "{error}"
    );
    let mut spec = f.container("a", &["true"]);
    spec.mounts = vec![Mount {
        source: "/nonesuch".into(),
        target: "/x".into(),
        ..Mount::default()
    }];
    let error = f.runtime.run_container("a", spec).await.unwrap_err();
    assert_eq!(
        error.to_string(),
        "mount source /nonesuch: no such file or directory"
    );
    assert!(f.runtime.sandbox("a").unwrap().containers.is_empty());
    f.finish().await;
}

async fn isolates_the_container() {
    let f = Fixture::new();
    f.sandbox("a").await;
    let script = "hostname; echo pid=$$; ls /dev | tr '\\n' ' '; echo; cat /proc/1/cgroup; \
        ls /sys/class/net; touch /proc/sys/kernel/x 2>&1; cat /proc/timer_list | wc -c; \
        mkdir /sys/fs/cgroup/x 2>&1; ls / | tr '\\n' ' '; echo; pwd; echo $HOME $HOSTNAME $PATH; \
        umask; echo fds=$(ls /proc/self/fd | wc -l)";
    f.run("a", script).await;
    let log = f.log("a");
    for expected in [
        "F pod-a",
        "F pid=1",
        "fd full mqueue null ptmx pts random shm stderr stdin stdout tty urandom zero",
        "F 0::/",
        "F lo",
        "F 0\n",
        "F bin dev etc link proc sys tmp work",
        "F /work",
        "F / pod-a /bin",
        "F 0022\n",
        // The three streams, the listed directory, and none of the shim's.
        "F fds=4",
        "Read-only file system",
    ] {
        assert!(log.contains(expected), "no {expected:?} in\n{log}");
    }
    f.finish().await;
}

async fn applies_user_and_capabilities() {
    let f = Fixture::new();
    f.sandbox("a").await;
    let mut spec = f.shell("a", "id; grep -E 'Cap(Prm|Eff|Bnd|Amb)|NoNewPrivs|Groups' /proc/self/status; echo hi >/dev/stderr");
    spec.user.user = Some("web".to_owned());
    spec.user.supplementary_groups = vec![2000];
    spec.no_new_privs = true;
    f.run_spec("a", spec).await;
    let log = f.log("a");
    assert!(
        log.contains("uid=101(web) gid=102(www) groups=7(logs),102(www),2000"),
        "{log}"
    );
    assert!(log.contains("CapEff:\t0000000000000000"), "{log}");
    assert!(log.contains("CapBnd:\t00000000a80425fb"), "{log}");
    assert!(log.contains("NoNewPrivs:\t1"), "{log}");
    assert!(log.contains("stderr F hi"), "{log}");
    f.runtime.remove_container("a", "a-main").await.unwrap();
    let mut spec = f.shell("a", "grep Cap /proc/self/status");
    spec.capabilities_drop = vec!["ALL".to_owned()];
    spec.capabilities_add = vec!["NET_BIND_SERVICE".to_owned()];
    f.run_spec("a", spec).await;
    let log = f.log("a");
    assert!(log.contains("CapEff:\t0000000000000400"), "{log}");
    assert!(log.contains("CapInh:\t0000000000000000"), "{log}");
    f.finish().await;
}

async fn filters_system_calls() {
    let f = Fixture::new();
    f.sandbox("a").await;
    for no_new_privs in [false, true] {
        let mut spec = f.shell(
            "a",
            "grep Seccomp: /proc/self/status; unshare -U true || echo refused; mount -t tmpfs x /tmp || echo no; id -u",
        );
        spec.seccomp = Seccomp::RuntimeDefault;
        spec.no_new_privs = no_new_privs;
        f.run_spec("a", spec).await;
        let log = f.log("a");
        assert!(log.contains("Seccomp:\t2"), "{log}");
        assert!(
            log.contains("F refused") && log.contains("F no") && log.contains("F 0\n"),
            "{log}"
        );
        f.runtime.remove_container("a", "a-main").await.unwrap();
    }
    f.finish().await;
}

async fn mounts_volumes() {
    let f = Fixture::new();
    f.sandbox("a").await;
    let host = f.path("volume");
    std::fs::create_dir_all(host.join("sub")).unwrap();
    std::fs::write(host.join("file"), "content").unwrap();
    let mount = |source: &str, target: &str, readonly| Mount {
        source: host.join(source),
        target: target.into(),
        readonly,
        ..Mount::default()
    };
    let mut spec = f.shell(
        "a",
        "cat /etc/file; echo; echo new > /data/written && cat /data/written; \
         touch /ro/x 2>&1; touch /data/sub/y 2>&1; cat /link/in/file; touch /bin/x 2>&1; ls -d /escape-host/in",
    );
    spec.mounts = vec![
        mount("sub", "/data/sub", true),
        mount("", "/data", false),
        mount("file", "/etc/file", true),
        mount("", "/ro", true),
        mount("", "/link/in", true),
    ];
    spec.read_only_rootfs = true;
    f.run_spec("a", spec).await;
    let log = f.log("a");
    assert!(log.contains("F content") && log.contains("F new"), "{log}");
    assert!(log.contains("/ro/x: Read-only file system"), "{log}");
    assert!(log.contains("/data/sub/y: Read-only file system"), "{log}");
    assert!(log.contains("/bin/x: Read-only file system"), "{log}");
    assert!(log.contains("F /escape-host/in"), "{log}");
    assert!(!std::path::Path::new("/escape-host").exists());
    assert_eq!(
        std::fs::read_to_string(host.join("written")).unwrap(),
        "new\n"
    );
    f.finish().await;
}

async fn fills_image_volumes() {
    use std::os::unix::fs::{PermissionsExt, chown, symlink};
    let f = Fixture::new();
    f.sandbox("a").await;
    let data = f.path("lower/data");
    std::fs::create_dir_all(data.join("sub")).unwrap();
    std::fs::write(data.join("sub/seed"), "seed").unwrap();
    std::fs::hard_link(data.join("sub/seed"), data.join("hard")).unwrap();
    symlink("/etc/made", data.join("soft")).unwrap();
    for (path, mode) in [("", 0o750), ("hard", 0o4755)] {
        let path = data.join(".").join(path);
        chown(&path, Some(101), Some(102)).unwrap();
        std::fs::set_permissions(path, std::fs::Permissions::from_mode(mode)).unwrap();
    }
    let script = "touch /data/new && echo $(busybox stat -c %a:%u:%g /data /data/hard /absent) \
        $(busybox stat -c %h /data/hard) $(cat /data/sub/seed) $(readlink /data/soft) \
        $(grep ' /data ' /proc/mounts | grep -c lowerdir=lower,)";
    let mut spec = f.shell("a", script);
    spec.image_volumes = vec!["/data".into(), "/absent".into()];
    spec.read_only_rootfs = true;
    spec.user.uid = Some(101);
    assert_eq!(f.run_spec("a", spec).await.code, 0, "{}", f.log("a"));
    let expected = " F 750:101:102 4755:101:102 755:0:0 2 seed /etc/made 0\n";
    assert!(f.log("a").ends_with(expected), "{}", f.log("a"));
    assert!(!data.join("new").exists());
    f.finish().await;
}

async fn propagates_mounts() {
    let f = Fixture::new();
    f.sandbox("a").await;
    let host = f.path("volume");
    let mounted = support::SharedMount::new(&host);
    let script = "while ! test -e /slave/later/x; do sleep 0.01; done; echo slave; \
        test -e /private/later/x || echo private; test -e /ro/below/x && echo below; \
        touch /ro/below/y 2>&1; mount -t tmpfs both /shared/from && touch /shared/from/z; \
        while ! test -e /slave/done; do sleep 0.01; done";
    let mut spec = f.shell("a", script);
    spec.capabilities_add = vec!["SYS_ADMIN".to_owned()];
    let mount = |target: &str, propagation, readonly| Mount {
        source: host.clone(),
        target: target.into(),
        readonly,
        propagation,
        ..Mount::default()
    };
    spec.mounts = vec![
        mount("/slave", Propagation::HostToContainer, false),
        mount("/private", Propagation::Private, false),
        mount("/shared", Propagation::Bidirectional, false),
        mount("/ro", Propagation::Private, true),
    ];
    mounted.mount("below", "x");
    f.runtime.run_container("a", spec).await.unwrap();
    mounted.mount("later", "x");
    let is_seen = async || host.join("from/z").exists();
    pintle_wait::within(Duration::from_secs(20), "the mount on the host", is_seen).await;
    std::fs::write(host.join("done"), "").unwrap();
    f.wait("a-main").await;
    let log = f.log("a");
    for expected in [
        "F slave",
        "F private",
        "F below",
        "y: Read-only file system",
    ] {
        assert!(log.contains(expected), "no {expected:?} in\n{log}");
    }
    drop(mounted);
    f.finish().await;
}

async fn gives_privileged_containers_the_host() {
    let f = Fixture::new();
    f.sandbox_with("a", |spec| {
        spec.host_network = true;
        spec.host_pid = true;
        spec.host_ipc = true;
    })
    .await;
    let mut spec = f.shell(
        "a",
        "echo pid=$$; hostname; readlink /proc/self/ns/net; readlink /proc/self/ns/ipc; \
         mount -t tmpfs x /tmp && echo mounted; grep CapEff /proc/self/status; \
         head -c 1 /proc/timer_list | wc -c; ls /dev/kmsg; sleep 1000 & exit 0",
    );
    spec.privileged = true;
    spec.seccomp = Seccomp::RuntimeDefault;
    f.run_spec("a", spec).await;
    let log = f.log("a");
    let own = |file: &str| {
        std::fs::read_link(file)
            .unwrap()
            .to_str()
            .unwrap()
            .to_owned()
    };
    assert!(log.contains(&own("/proc/self/ns/net")), "{log}");
    assert!(log.contains(&own("/proc/self/ns/ipc")), "{log}");
    assert!(
        log.contains("F mounted") && log.contains("F /dev/kmsg"),
        "{log}"
    );
    assert!(!log.contains("F pid=1\n"), "{log}");
    let caps = std::fs::read_to_string("/proc/self/status").unwrap();
    let caps = caps
        .lines()
        .find_map(|line| line.strip_prefix("CapEff:\t"))
        .unwrap();
    assert!(log.contains(&format!("CapEff:\t{caps}")), "{log}");
    // What it left behind is killed although the PID namespace is the host's.
    f.finish().await;
}

async fn sizes_shared_memory_and_sets_sysctls() {
    let f = Fixture::new();
    f.sandbox_with("a", |spec| {
        spec.shm_size = Some(1 << 20);
        spec.sysctls
            .insert("net.core.somaxconn".to_owned(), "777".to_owned());
        spec.sysctls
            .insert("kernel.shm_rmid_forced".to_owned(), "1".to_owned());
    })
    .await;
    let script = "df /dev/shm | tail -1; cat /proc/sys/net/core/somaxconn \
        /proc/sys/kernel/shm_rmid_forced /proc/sys/net/ipv4/ip_unprivileged_port_start";
    f.run("a", script).await;
    let log = f.log("a");
    assert!(log.contains(" 1024 "), "{log}");
    assert!(
        log.contains("F 777\n") && log.contains("F 1\n") && log.contains("F 0\n"),
        "{log}"
    );
    let refused = f.runtime.run_sandbox(pintle_runtime::SandboxSpec {
        pod_uid: "b".to_owned(),
        sysctls: [("no.such".to_owned(), "1".to_owned())].into(),
        ..pintle_runtime::SandboxSpec::default()
    });
    let error = refused.await.unwrap_err();
    assert!(error.to_string().contains("set sysctl no.such"), "{error}");
    assert!(!f.runtime.sandbox_dir("b").exists());
    f.finish().await;
}

async fn rotates_logs() {
    let f = Fixture::new();
    f.sandbox("a").await;
    // 12 MiB of 1023-byte lines, of which the log makes a little more.
    let script = "head -c 12582912 /dev/zero | tr '\\0' 'x' | fold -w 1023; echo; echo last";
    f.run("a", script).await;
    let size = |name: &str| {
        std::fs::metadata(f.path("logs/a").join(name)).map_or(0, |metadata| metadata.len())
    };
    assert!(
        size("0.log.1") > 9 << 20 && size("0.log.1") <= 10 << 20,
        "{}",
        size("0.log.1")
    );
    assert!(size("0.log") > 2 << 20 && size("0.log.2") == 0);
    assert!(f.log("a").ends_with("stdout F last\n"));
    f.finish().await;
}

async fn keeps_devices_away() {
    let f = Fixture::new();
    f.sandbox("a").await;
    let script = "mknod /tmp/mem c 1 1 && head -c 1 /tmp/mem 2>&1; echo x > /dev/null && \
        head -c 4 /dev/urandom | wc -c; mknod /tmp/null c 1 3 && echo y > /tmp/null && echo fine";
    f.run("a", script).await;
    let log = f.log("a");
    assert!(log.contains("Operation not permitted"), "{log}");
    assert!(log.contains("F 4") && log.contains("F fine"), "{log}");
    f.finish().await;
}

async fn execs_with_pipes() {
    let f = Fixture::new();
    f.sandbox("a").await;
    f.sleeper("a", "main", |_| {}).await;
    let spec = ExecSpec {
        args: ["sh", "-c", "cat; echo $EXTRA $$ >&2; hostname; exit 3"]
            .map(str::to_owned)
            .to_vec(),
        env: vec!["EXTRA=extra".to_owned()],
        stdin: true,
        ..ExecSpec::default()
    };
    let mut session = f.runtime.exec("a", "a-main", spec).await.unwrap();
    let mut stdin = session.stdin.take().unwrap();
    tokio::io::AsyncWriteExt::write_all(&mut stdin, b"typed\n")
        .await
        .unwrap();
    drop(stdin);
    let out = support::read_all(session.stdout.take().unwrap()).await;
    let err = support::read_all(session.stderr.take().unwrap()).await;
    assert_eq!(out, "typed\npod-a\n");
    assert!(err.starts_with("extra "), "{err}");
    assert_eq!(session.exit.await.unwrap().code, 3);
    let missing = ExecSpec {
        args: vec!["nonesuch".to_owned()],
        ..ExecSpec::default()
    };
    let error = f.runtime.exec("a", "a-main", missing).await.unwrap_err();
    assert_eq!(
        error.to_string(),
        r#"exec: "nonesuch": executable file not found in $PATH"#
    );
    // Its own children of the shim still get their own PID namespace.
    let mut second = f.shell("a", "echo pid=$$");
    "a-second".clone_into(&mut second.id);
    f.run_spec("a", second).await;
    assert!(f.log("a").contains("pid=1\n"));
    f.finish().await;
}

async fn execs_on_a_terminal() {
    let f = Fixture::new();
    f.sandbox("a").await;
    f.sleeper("a", "main", |_| {}).await;
    let spec = ExecSpec {
        args: [
            "sh",
            "-c",
            "tty; stty size; read line; echo got $line; stty size",
        ]
        .map(str::to_owned)
        .to_vec(),
        tty: true,
        stdin: true,
        size: Some((100, 30)),
        ..ExecSpec::default()
    };
    let session = f.runtime.exec("a", "a-main", spec).await.unwrap();
    let terminal = session.terminal.unwrap();
    let seen = support::read_until(&terminal, "30 100").await;
    assert!(seen.contains("/dev/pts/0"), "{seen}");
    terminal.resize(120, 40).unwrap();
    terminal.write_all(b"hello\n").await.unwrap();
    let seen = support::read_until(&terminal, "40 120").await;
    assert!(seen.contains("got hello"), "{seen}");
    assert_eq!(session.exit.await.unwrap().code, 0);
    f.finish().await;
}

async fn runs_on_a_terminal() {
    let f = Fixture::new();
    f.sandbox("a").await;
    let mut spec = f.shell(
        "a",
        "tty; echo $TERM; echo on console > /dev/console; read x; echo got $x",
    );
    spec.tty = true;
    spec.stdin = true;
    f.runtime.run_container("a", spec).await.unwrap();
    let session = f.runtime.attach("a", "a-main", true).await.unwrap();
    session
        .terminal
        .as_ref()
        .unwrap()
        .write_all(b"attached\n")
        .await
        .unwrap();
    f.wait("a-main").await;
    let log = f.log("a");
    assert!(log.contains("/dev/pts/0") && log.contains("xterm"), "{log}");
    assert!(
        log.contains("on console") && log.contains("got attached"),
        "{log}"
    );
    f.finish().await;
}

async fn commands_end_with_their_process_or_their_timeout() {
    let f = Fixture::new();
    f.sandbox("a").await;
    let spec = f.shell("a", "sleep 900 & wait");
    f.runtime.run_container("a", spec).await.unwrap();
    let run = async |script: &str, timeout| {
        let command = ["sh", "-c", script].map(str::to_owned);
        let result = f.runtime.run_in("a", "a-main", &command, timeout).await;
        result.unwrap()
    };
    let result = run("sleep 800 & echo out; echo err >&2; exit 3", Duration::MAX).await;
    assert_eq!((result.code, &*result.output), (Some(3), "out\nerr\n"));
    let result = run("head -c 99999 /dev/zero; echo err >&2", Duration::MAX).await;
    assert_eq!((result.code, result.output.len()), (Some(0), 10 << 10));

    let result = run("sleep 777; true", Duration::from_millis(300)).await;
    assert_eq!(result.code, None);
    let killed = "while ps | grep -q 'sleep 7[7]7'; do sleep 0.05; done; ps";
    let result = run(killed, Duration::from_secs(20)).await;
    assert_eq!(result.code, Some(0));
    assert!(result.output.contains("sleep 800"), "{}", result.output);
    f.finish().await;
}

async fn attaches() {
    let f = Fixture::new();
    f.sandbox("a").await;
    let mut spec = f.shell("a", "while read line; do echo got $line; done; echo end");
    spec.stdin = true;
    spec.stdin_once = true;
    f.runtime.run_container("a", spec).await.unwrap();
    // A client without input leaves it open.
    f.runtime.attach("a", "a-main", false).await.unwrap();
    let mut session = f.runtime.attach("a", "a-main", true).await.unwrap();
    assert_eq!(session.stdin_once, Some(true));
    let mut stdin = session.stdin.take().unwrap();
    tokio::io::AsyncWriteExt::write_all(&mut stdin, b"one\ntwo\n")
        .await
        .unwrap();
    drop(stdin);
    let out = support::read_all(session.stdout.take().unwrap()).await;
    assert_eq!(out, "got one\ngot two\nend\n");
    assert_eq!(f.wait("a-main").await.code, 0);
    assert!(f.log("a").contains("stdout F got two"));
    f.finish().await;
}

async fn an_attached_client_gets_what_was_in_flight_at_the_exit() {
    /// Fits into the container's pipe, but not into a client's of the largest unprivileged size.
    const BYTES: usize = (1 << 20) + 40_000;
    let f = Fixture::new();
    f.sandbox("a").await;
    let mut spec = f.shell("a", &format!("read line; head -c {BYTES} /dev/zero"));
    (spec.stdin, spec.stdin_once) = (true, true);
    let pid = f.runtime.run_container("a", spec).await.unwrap().pid;
    // As pv does.
    let stdout = std::fs::File::options()
        .write(true)
        .open(format!("/proc/{pid}/fd/1"));
    rustix::pipe::fcntl_setpipe_size(stdout.unwrap(), 1 << 20).unwrap();
    let mut session = f.runtime.attach("a", "a-main", true).await.unwrap();
    session.stdin = None;
    assert_eq!(f.wait("a-main").await.code, 0);
    f.runtime.stop_sandbox("a").await.unwrap();
    let piped = support::read_all(session.stdout.unwrap()).await;
    let tail = session.stdout_tail.unwrap().read().unwrap();
    assert_eq!(piped.len() + tail.len(), BYTES);
    f.finish().await;
}

async fn stops_with_a_realtime_signal() {
    let f = Fixture::new();
    // PID 1 would ignore a signal for which it has no handler.
    f.sandbox_with("a", |spec| spec.share_process_namespace = true)
        .await;
    let spec = f.container("a", &["sleep", "900"]);
    f.runtime.run_container("a", spec).await.unwrap();
    let grace = Duration::from_secs(20);
    let exit = f.runtime.stop_container("a", "a-main", 37, grace).await;
    assert_eq!(exit.unwrap().code, 128 + 37);
    f.finish().await;
}

async fn stops_gracefully_then_hard() {
    let f = Fixture::new();
    f.sandbox("a").await;
    let script = "trap 'echo term; exit 5' TERM; echo ready; while :; do sleep 1 & wait $!; done";
    f.runtime
        .run_container("a", f.shell("a", script))
        .await
        .unwrap();
    f.wait_log("a", "ready").await;
    let grace = Duration::from_secs(30);
    let exit = f
        .runtime
        .stop_container("a", "a-main", libc::SIGTERM, grace)
        .await
        .unwrap();
    assert_eq!(exit.code, 5);
    let again = f
        .runtime
        .stop_container("a", "a-main", libc::SIGTERM, grace)
        .await
        .unwrap();
    assert_eq!(again, exit);
    let mut deaf = f.shell("a", "trap '' TERM; echo deaf; while :; do sleep 1; done");
    "a-deaf".clone_into(&mut deaf.id);
    f.runtime.run_container("a", deaf).await.unwrap();
    f.wait_log("a", "deaf").await;
    let long = f
        .runtime
        .stop_container("a", "a-deaf", libc::SIGTERM, grace);
    let short = f
        .runtime
        .stop_container("a", "a-deaf", libc::SIGTERM, Duration::from_millis(50));
    let (long, short) = tokio::join!(long, short);
    assert_eq!(long.unwrap().signal, Some(9));
    assert_eq!(short.unwrap().code, 137);
    f.finish().await;
}

async fn shares_namespaces_between_containers() {
    let f = Fixture::new();
    f.sandbox("a").await;
    let first = f.shell(
        "a",
        "echo shared > /dev/shm/x; readlink /proc/self/ns/net; sleep 1000",
    );
    f.runtime.run_container("a", first).await.unwrap();
    f.wait_log("a", "net:[").await;
    let mut second = f.shell(
        "a",
        "cat /dev/shm/x; readlink /proc/self/ns/net; df /dev/shm | tail -1",
    );
    "a-second".clone_into(&mut second.id);
    f.run_spec("a", second).await;
    let log = f.log("a");
    assert!(log.contains("F shared"), "{log}");
    assert!(log.contains("65536"), "{log}");
    let nets: Vec<&str> = log
        .lines()
        .filter_map(|l| l.split_once("net:"))
        .map(|x| x.1)
        .collect();
    assert_eq!(nets.len(), 2, "{log}");
    assert_eq!(nets[0], nets[1]);
    let host = std::fs::read_link("/proc/self/ns/net").unwrap();
    let pod = std::fs::read_link(f.runtime.sandbox("a").unwrap().sandbox.unwrap().netns).unwrap();
    assert_ne!(host, pod);
    assert!(pod.to_str().unwrap().ends_with(nets[0]));
    let mounts = std::fs::read_to_string("/proc/self/mountinfo").unwrap();
    assert!(
        !mounts.contains(f.path("").to_str().unwrap()),
        "a mount leaked to the host"
    );
    f.finish().await;
}

async fn shares_one_pid_namespace() {
    let f = Fixture::new();
    f.sandbox_with("a", |spec| spec.share_process_namespace = true)
        .await;
    let first = f.container("a", &["sleep", "12345"]);
    f.runtime.run_container("a", first).await.unwrap();
    let mut second = f.shell(
        "a",
        "ps | grep -c 'sleep 1234[5]'; echo me=$$; sleep 999 & exit 0",
    );
    "a-second".clone_into(&mut second.id);
    f.run_spec("a", second).await;
    let log = f.log("a");
    assert!(log.contains("F 1\n") && !log.contains("me=1\n"), "{log}");
    f.finish().await;
}

async fn survives_the_agent() {
    let mut f = Fixture::new();
    f.sandbox("a").await;
    f.sandbox("b").await;
    let go = f.path("go");
    std::fs::create_dir(&go).unwrap();
    let mut spec = f.shell(
        "a",
        "while ! test -e /go/now; do sleep 0.01; done; echo went; exit 9",
    );
    spec.mounts = vec![Mount {
        source: go.clone(),
        target: "/go".into(),
        ..Mount::default()
    }];
    let before = f.runtime.run_container("a", spec).await;
    let before = before.unwrap();
    f.restart_agent();
    std::fs::write(go.join("now"), "").unwrap();
    let adopted = f.runtime.adopt().await.unwrap();
    assert_eq!(adopted.len(), 2);
    assert!(adopted.iter().all(|sandbox| sandbox.alive));
    let exit = f.wait("a-main").await;
    assert_eq!(exit.code, 9);
    assert!(f.log("a").contains("went"));
    let state = f.runtime.sandbox("a").unwrap();
    assert_eq!(state.containers[0].started_at, before.started_at);
    f.finish().await;
}

async fn cleans_up_after_a_dead_shim() {
    let mut f = Fixture::new();
    f.sandbox("a").await;
    f.sleeper("a", "main", |_| {}).await;
    let mut events = f.runtime.events();
    let shim = f.runtime.sandbox("a").unwrap().sandbox.unwrap().shim_pid;
    support::kill(shim);
    loop {
        if let RuntimeEvent::SandboxGone { pod_uid } = events.recv().await.unwrap() {
            assert_eq!(pod_uid, "a");
            break;
        }
    }
    let state = f.runtime.sandbox("a").unwrap();
    assert!(!state.alive);
    assert!(matches!(&state.containers[0].state, ContainerStatus::Exited(e) if e.code == 137));
    // The next agent finds the record, and the pod can start anew.
    f.restart_agent();
    let adopted = f.runtime.adopt().await.unwrap();
    assert!(!adopted[0].alive && adopted[0].containers.len() == 1);
    f.sandbox("a").await;
    assert_eq!(f.run("a", "exit 4").await.code, 4);
    f.finish().await;
}

async fn start_is_fast() {
    let f = Fixture::new();
    let mut sandboxes = Vec::new();
    let mut containers = Vec::new();
    for n in 0..10 {
        let uid = format!("p{n}");
        let start = Instant::now();
        f.sandbox(&uid).await;
        sandboxes.push(start.elapsed());
        let start = Instant::now();
        f.sleeper(&uid, "main", |_| {}).await;
        containers.push(start.elapsed());
    }
    sandboxes.sort();
    containers.sort();
    println!(
        "  sandbox median {:?}, container median {:?}",
        sandboxes[5], containers[5]
    );
    let pss: Vec<u64> = f
        .runtime
        .list()
        .iter()
        .map(|state| support::pss_kib(state.sandbox.as_ref().unwrap().shim_pid))
        .collect();
    println!("  shim PSS {pss:?} KiB");
    assert_eq!(free(&pss), pss.len());
    f.finish().await;
}
