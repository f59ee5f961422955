//! What a container's processes inherit: their environment, signals, pipes and seccomp listener.

use std::fs;
use std::io::{IoSliceMut, Read as _};
use std::mem::MaybeUninit;
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::os::unix::net::UnixListener;
use std::path::Path;
use std::time::Duration;

use pintle_runtime::Seccomp;
use rustix::net::{RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags};
use serde_json::{Value, json};

use crate::support::Fixture;

pub(crate) async fn a_process_starts_as_with_runc() {
    let f = Fixture::new();
    f.sandbox("a").await;
    f.sleeper("a", "added", |it| it.env.push("A=1".into()))
        .await;
    f.sleeper("a", "own", |it| {
        it.env.extend(["HOME=/own".into(), "A=1".into()]);
    })
    .await;
    for (name, expected) in [("added", "A=1 HOME=/"), ("own", "HOME=/own A=1")] {
        for process in ["1", "$$"] {
            let script = format!("tr '\\0' ' ' </proc/{process}/environ; true");
            let environment = f.ask("a", name, &script).await;
            assert!(environment.ends_with(expected), "{environment}");
        }
    }
    let ignored = f.ask("a", "own", "grep SigIgn /proc/1/status").await;
    assert_eq!(ignored, "SigIgn:\t0000000000000000");
    let has_core = f.ask("a", "own", "ls /dev").await.contains("core");
    assert_eq!(has_core, Path::new("/proc/kcore").exists());
    f.finish().await;
}

pub(crate) async fn a_hooks_child_may_go_on_writing() {
    let f = Fixture::new();
    f.sandbox("a").await;
    f.sleeper("a", "main", |_| {}).await;
    let script = "(until [ -e /tmp/go ]; do sleep 0.05; done; head -c 200000 /dev/zero; echo $? >/tmp/code) &";
    let hook = ["sh", "-c", script].map(str::to_owned);
    let ended = f.runtime.run_in("a", "a-main", &hook, Duration::MAX).await;
    assert_eq!(ended.unwrap().code, Some(0));
    let script = "touch /tmp/go; until [ -s /tmp/code ]; do sleep 0.05; done; cat /tmp/code";
    assert_eq!(f.ask("a", "main", script).await, "0");
    f.finish().await;
}

/// The next message for a seccomp agent, and its descriptor.
fn receive(agent: &UnixListener) -> (Value, OwnedFd) {
    let (mut stream, _) = agent.accept().unwrap();
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut control = RecvAncillaryBuffer::new(&mut space);
    let mut text = vec![0];
    let first = &mut [IoSliceMut::new(&mut text)];
    rustix::net::recvmsg(&stream, first, &mut control, RecvFlags::CMSG_CLOEXEC).unwrap();
    stream.read_to_end(&mut text).unwrap();
    let Some(RecvAncillaryMessage::ScmRights(mut fds)) = control.drain().next() else {
        panic!("the message has no descriptor");
    };
    (serde_json::from_slice(&text).unwrap(), fds.next().unwrap())
}

pub(crate) async fn a_seccomp_agent_gets_the_listener_of_each_process() {
    let f = Fixture::new();
    f.sandbox("a").await;
    let (socket, file) = (f.path("agent.sock"), f.path("profile.json"));
    let profile = json!({"defaultAction": "SCMP_ACT_ALLOW", "listenerPath": socket, "listenerMetadata": "m",
        "syscalls": [{"names": ["mkdir", "mkdirat"], "action": "SCMP_ACT_NOTIFY"}]});
    fs::write(&file, profile.to_string()).unwrap();
    let mut spec = f.container("a", &["true"]);
    spec.seccomp = Seccomp::Localhost(file.clone());
    let error = f.runtime.run_container("a", spec).await.unwrap_err();
    assert!(
        error.to_string().contains("connect to the seccomp agent"),
        "{error}"
    );

    let agent = UnixListener::bind(&socket).unwrap();
    f.sleeper("a", "watched", |it| it.seccomp = Seccomp::Localhost(file))
        .await;
    let (first, listener) = receive(&agent);
    let kind = fs::read_link(format!("/proc/self/fd/{}", listener.as_raw_fd())).unwrap();
    assert_eq!(kind, Path::new("anon_inode:seccomp notify"));
    assert_eq!(
        (&first["fds"], &first["metadata"]),
        (&json!(["seccompFd"]), &json!("m"))
    );
    assert_eq!(first["state"]["id"], "a-watched");
    let command = fs::read_to_string(format!("/proc/{}/cmdline", first["pid"])).unwrap();
    assert_eq!(command, "sleep\x001000\0");

    // A call fails with ENOSYS once its listener is closed.
    let second = std::thread::spawn(move || receive(&agent).0);
    let said = f.ask("a", "watched", "mkdir /tmp/new").await;
    assert!(said.contains("Function not implemented"), "{said}");
    let second = second.join().unwrap();
    assert_eq!(second["state"]["pid"], first["pid"]);
    assert_ne!(second["pid"], first["pid"]);
    f.finish().await;
}
