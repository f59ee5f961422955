//! Mounts that the node makes while a container starts.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use std::{fs, thread};

use pintle_runtime::{IdRange, Mount, Propagation};

use crate::support::{Fixture, SharedMount, words};

/// A CSI driver or a backup agent starts beside the pods whose volumes it must see.
pub(crate) async fn no_mount_is_missed_during_the_start() {
    let f = Fixture::new();
    let ids = IdRange {
        first: 1000,
        length: 65_536,
    };
    for (pod, user_namespace) in [("a", None), ("b", Some(ids))] {
        f.sandbox_with(pod, |spec| spec.user_namespace = user_namespace)
            .await;
        let host = f.path(&format!("volume-{pod}"));
        let mounted = SharedMount::new(&host);
        let mount = |target: &str, propagation| Mount {
            source: host.clone(),
            target: target.into(),
            unmapped: true,
            propagation,
            ..Mount::default()
        };
        // Other volumes make the start last longer than the pause between two of the node's mounts.
        let other = |index| Mount {
            source: f.path("lower/etc"),
            ..mount(&format!("/other-{index}"), Propagation::Private)
        };
        let mut mounts: Vec<_> = (0..200).map(other).collect();
        mounts.push(mount("/slave", Propagation::HostToContainer));
        mounts.push(mount("/shared", Propagation::Bidirectional));
        let has_started = Arc::new(AtomicBool::new(false));
        let (root, ends) = (host.clone(), has_started.clone());
        let mounter = thread::spawn(move || {
            let mut count = 0;
            while count < 500 && !ends.load(Ordering::Relaxed) {
                fs::create_dir(root.join(count.to_string())).unwrap();
                mounted.mount(&count.to_string(), "x");
                count += 1;
                thread::sleep(Duration::from_millis(3));
            }
            (mounted, count)
        });
        f.sleeper(pod, "main", |spec| spec.mounts = mounts).await;
        has_started.store(true, Ordering::Relaxed);
        let (_mounted, count) = mounter.join().unwrap();
        let script = "for it in slave shared; do grep -c \" /$it/\" /proc/mounts; done";
        let seen = f.ask(pod, "main", script).await;
        assert_eq!(words(&seen), words(&format!("{count} {count}")), "{pod}");
        let mut of_host = pintle_util::mountinfo::read().unwrap();
        of_host.retain(|it| it.point.parent() == Some(&host));
        assert_eq!(of_host.len(), count, "the node's own mounts");
    }
    f.finish().await;
}
