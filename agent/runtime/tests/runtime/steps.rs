//! What CRI needs of the life cycle: separate steps, owners, and state that survives the agent.

use std::ffi::OsString;
use std::fs;
use std::os::unix::ffi::OsStringExt as _;
use std::time::Duration;

use pintle_runtime::{
    CallError, ContainerStatus, Owner, ResolvedUser, Resources, RuntimeError, RuntimeEvent,
};

use crate::support::{Fixture, eventually, kill, words};

async fn cri_sandbox(f: &Fixture, id: &str) {
    f.sandbox_with("uid", |spec| {
        id.clone_into(&mut spec.id);
        spec.owner = Owner::Cri;
        spec.share_process_namespace = true;
        spec.metadata = format!("about {id}");
    })
    .await;
}

fn is_wrong_state<T>(result: &Result<T, RuntimeError>) -> bool {
    matches!(
        result,
        Err(RuntimeError::Refused(CallError::WrongState { .. }))
    )
}

pub(crate) async fn creates_and_starts_in_two_steps() {
    let mut f = Fixture::new();
    cri_sandbox(&f, "a").await;
    let mut spec = f.container("a", &["sleep", "1000"]);
    spec.user.user = Some("web".to_owned());
    "opaque".clone_into(&mut spec.metadata);
    f.runtime.create_container("a", spec.clone()).await.unwrap();
    assert!(f.runtime.create_container("a", spec.clone()).await.is_err());
    "a-unused".clone_into(&mut spec.id);
    f.runtime.create_container("a", spec).await.unwrap();
    f.runtime.remove_container("a", "a-unused").await.unwrap();
    let resources = Resources {
        pids_max: Some(50),
        ..Resources::default()
    };
    f.runtime
        .update_container("a", "a-main", &resources)
        .await
        .unwrap();

    f.restart_agent();
    assert_eq!(f.runtime.adopt().await.unwrap(), []);
    assert_eq!(f.runtime.container_ids(), ["a-main"]);
    let (sandbox, created) = f.runtime.container("a-main").unwrap();
    assert_eq!(
        (sandbox.as_str(), &created.state),
        ("a", &ContainerStatus::Created)
    );
    assert_eq!(created.resources.as_ref(), Some(&resources));
    assert!(is_wrong_state(
        &f.runtime
            .exec_sync("a", "a-main", &words("true"), None)
            .await
    ));

    f.runtime.start_container("a", "a-main").await.unwrap();
    assert!(is_wrong_state(
        &f.runtime.start_container("a", "a-main").await
    ));
    assert!(is_wrong_state(
        &f.runtime.remove_container("a", "a-main").await
    ));
    let limits = f.runtime.limits("a", Some("a-main")).unwrap();
    assert!(
        f.runtime.cgroups().matches(&limits, &resources),
        "{limits:?}"
    );
    f.restart_agent();
    f.runtime.adopt().await.unwrap();
    let (_, running) = f.runtime.container("a-main").unwrap();
    assert_eq!(running.state, ContainerStatus::Running);
    assert_eq!(
        (running.created_at, running.metadata.as_str()),
        (created.created_at, "opaque")
    );
    let user = ResolvedUser {
        uid: 101,
        gid: 102,
        groups: vec![102, 7],
    };
    assert_eq!(running.user, Some(user));
    f.finish().await;
}

pub(crate) async fn a_failed_start_leaves_an_exited_container() {
    let mut f = Fixture::new();
    cri_sandbox(&f, "a").await;
    f.runtime
        .create_container("a", f.container("a", &["nonesuch"]))
        .await
        .unwrap();
    let error = f.runtime.start_container("a", "a-main").await.unwrap_err();
    f.restart_agent();
    f.runtime.adopt().await.unwrap();
    let (_, failed) = f.runtime.container("a-main").unwrap();
    assert_eq!(failed.start_error, Some(error.to_string()));
    let exit = f
        .runtime
        .stop_container("a", "a-main", 15, Duration::ZERO)
        .await
        .unwrap();
    assert_eq!((exit.code, failed.started_at), (128, 0));
    assert!(is_wrong_state(
        &f.runtime.start_container("a", "a-main").await
    ));
    f.runtime.remove_container("a", "a-main").await.unwrap();
    assert_eq!(f.runtime.container("a-main"), None);
    f.finish().await;
}

pub(crate) async fn a_stopped_sandbox_stays_until_removed() {
    let mut f = Fixture::new();
    cri_sandbox(&f, "a").await;
    cri_sandbox(&f, "b").await;
    f.sleeper("a", "kept", |_| {}).await;
    f.sleeper("a", "removed", |_| {}).await;
    let cgroup = f.runtime.cgroups().shim_path("a");
    let mut events = f.runtime.events();
    f.runtime.interrupt_sandbox("a").await.unwrap();
    while !matches!(events.try_recv().unwrap(), RuntimeEvent::SandboxGone { .. }) {}
    eventually("the pod's init exits", async || {
        fs::read_to_string(cgroup.join("cgroup.events"))
            .unwrap()
            .contains("populated 0")
    })
    .await;
    f.runtime.remove_container("a", "a-removed").await.unwrap();
    assert!(
        f.runtime
            .create_container("a", f.container("a", &["true"]))
            .await
            .is_err()
    );
    let before = f.runtime.list_all();

    f.restart_agent();
    f.runtime.adopt().await.unwrap();
    assert_eq!(f.runtime.list_all(), before);
    let seen: Vec<_> = (before.iter())
        .map(|it| {
            (
                &*it.spec.pod_uid,
                &*it.spec.metadata,
                it.alive,
                it.containers.len(),
            )
        })
        .collect();
    assert_eq!(
        seen,
        [("uid", "about a", false, 1), ("uid", "about b", true, 0)]
    );
    f.runtime.remove_sandbox("a").await.unwrap();
    assert_eq!(f.runtime.list_all().len(), 1);
    f.finish().await;
}

/// A state file with the revision of 0.6.0 stands in for a shim of that release.
pub(crate) async fn refuses_what_an_older_shim_would_ignore() {
    let mut f = Fixture::new();
    f.sandbox("a").await;
    let shim = f.runtime.sandbox("a").unwrap().sandbox.unwrap();
    assert_eq!(shim.revision, pintle_runtime::REVISION);
    kill(shim.shim_pid);
    eventually("the shim is gone", async || {
        !f.runtime.sandbox("a").unwrap().alive
    })
    .await;
    let mut spec = f.container("a", &["true"]);
    spec.env.push(OsString::from_vec(b"NAME=\xe4".to_vec()));
    let path = f.runtime.sandbox_dir("a").join("state.json");
    let mut state: serde_json::Value = serde_json::from_slice(&fs::read(&path).unwrap()).unwrap();
    state["revision"] = 4.into();
    fs::write(&path, state.to_string()).unwrap();
    f.restart_agent();
    f.runtime.adopt().await.unwrap();
    let error = f.runtime.run_container("a", spec).await.unwrap_err();
    let ending = "does not support variables that are not UTF-8; hint: recreate the pod";
    assert!(error.to_string().ends_with(ending), "{error}");
    f.finish().await;
}

pub(crate) async fn exec_sync_kills_what_is_not_awaited() {
    let f = Fixture::new();
    f.sandbox("a").await;
    f.sleeper("a", "main", |_| {}).await;
    let script = ["sh", "-c", "echo out; echo err >&2; exit 3"].map(str::to_owned);
    let output = f
        .runtime
        .exec_sync("a", "a-main", &script, None)
        .await
        .unwrap();
    assert_eq!(output.code, Some(3));
    assert_eq!([output.stdout, output.stderr], [b"out\n", b"err\n"]);

    let sleep = words("sleep 4321");
    let sleeping = async || f.ask("a", "main", "ps | grep -c 'sleep 432[1]'").await == "1";
    let timeout = Some(Duration::from_millis(20));
    let output = f
        .runtime
        .exec_sync("a", "a-main", &sleep, timeout)
        .await
        .unwrap();
    assert_eq!(output.code, None);
    eventually("the timeout kills it", async || !sleeping().await).await;
    tokio::select! {
        output = f.runtime.exec_sync("a", "a-main", &sleep, None) => panic!("{output:?}"),
        () = eventually("it runs", async || sleeping().await) => {}
    }
    eventually("cancelling kills it", async || !sleeping().await).await;
    f.finish().await;
}

pub(crate) async fn reopens_the_log() {
    let f = Fixture::new();
    f.sandbox("a").await;
    f.sleeper("a", "main", |_| {}).await;
    f.sleeper("a", "silent", |spec| spec.log_path.clear()).await;
    fs::rename(f.path("logs/a/0.log"), f.path("logs/a/rotated")).unwrap();
    for name in ["main", "silent"] {
        f.runtime
            .reopen_log("a", &format!("a-{name}"))
            .await
            .unwrap();
        f.ask("a", name, &format!("echo {name} >/proc/1/fd/1"))
            .await;
    }
    f.wait_log("a", "F main\n").await;
    assert_eq!(fs::read(f.path("logs/a/rotated")).unwrap(), b"");
    f.runtime
        .stop_container("a", "a-main", 9, Duration::ZERO)
        .await
        .unwrap();
    assert!(is_wrong_state(&f.runtime.reopen_log("a", "a-main").await));
    f.finish().await;
}
