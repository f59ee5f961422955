//! The attach/detach plan against simulated nodes and an attacher, with caches that lag.

use k8s_openapi::api::core::v1::AttachedVolume;
use pintle_kube_codec::Codec;
use proptest::prelude::*;
use proptest::test_runner::RngSeed;
use serde_json::json;

use super::*;

const NAME: &str = "kubernetes.io/csi/d^h";
const NODES: usize = 3;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stage {
    Attaching,
    Attached,
    Detaching,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct Status {
    revision: usize,
    reported: bool,
    in_use: bool,
}

/// What the API holds for one node.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct Stored {
    pod: bool,
    /// With its UID, which is the revision of its creation.
    attachment: Option<(usize, Stage)>,
    status: Status,
}

fn volume(mode: &str) -> Arc<PersistentVolume> {
    let spec = json!({"accessModes": [mode], "csi": {"driver": "d", "volumeHandle": "h"}});
    Arc::new(Codec::from_json_value(&json!({"metadata": {"name": "v"}, "spec": spec})).unwrap())
}

fn node(status: Status, ready: bool) -> Node {
    let ready = json!({"type": "Ready", "status": if ready { "True" } else { "Unknown" }});
    let mut node = Node::from_json_value(&json!({"status": {"conditions": [ready]}})).unwrap();
    let stored = node.status.as_mut().unwrap();
    stored.volumes_in_use = status.in_use.then(|| vec![NAME.to_owned()]);
    stored.volumes_attached = status.reported.then(|| {
        vec![AttachedVolume {
            name: NAME.to_owned(),
            device_path: String::new(),
        }]
    });
    node
}

fn attachment(stage: Stage) -> Arc<VolumeAttachment> {
    let mut attachment = VolumeAttachment::default();
    attachment.status.get_or_insert_default().attached = stage != Stage::Attaching;
    attachment.metadata.deletion_timestamp = (stage == Stage::Detaching).then_some(
        k8s_openapi::apimachinery::pkg::apis::meta::v1::Time(Timestamp::UNIX_EPOCH),
    );
    Arc::new(attachment)
}

struct World {
    volume: Arc<PersistentVolume>,
    /// The API's state at each revision.
    history: Vec<[Stored; NODES]>,
    /// The revisions of the caches of pods, attachments and nodes.
    cached: [usize; 3],
    /// The revision before which the attachment cache is not acted on.
    complete_at: usize,
    /// The rest of the plan, each action with what it was based on.
    in_flight: Vec<(usize, Action, Stored)>,
    mounted: [bool; NODES],
}

impl World {
    fn now(&self) -> [Stored; NODES] {
        self.history[self.history.len() - 1]
    }

    fn change(&mut self, at: usize, change: impl FnOnce(&mut Stored, usize)) {
        let (before, revision) = (self.now(), self.history.len());
        let mut next = before;
        change(&mut next[at], revision);
        if next[at].status != before[at].status {
            next[at].status.revision = revision;
        }
        if next != before {
            self.history.push(next);
        }
    }

    fn plan(&mut self) {
        if !self.in_flight.is_empty() || self.cached[1] < self.complete_at {
            return;
        }
        let [pods, attachments, nodes] = self.cached.map(|revision| self.history[revision]);
        let seen = |at: usize| Stored {
            pod: pods[at].pod,
            attachment: attachments[at].attachment,
            status: nodes[at].status,
        };
        let site = |it: Stored| Site {
            node: Some(node(it.status, true).into()),
            attachment: it.attachment.map(|it| attachment(it.1)),
            wanted: it.pod.then(|| Arc::clone(&self.volume)),
            pods: Vec::new(),
            // However long it takes, a healthy node keeps what it uses.
            unwanted_for: UNMOUNT_TIMEOUT * 9,
        };
        let sites = (0..NODES).map(|at| (at.to_string(), site(seen(at))));
        for (node, action) in plan(NAME, &sites.collect(), Timestamp::UNIX_EPOCH).actions {
            let at = node.parse().unwrap();
            self.in_flight.push((at, action, seen(at)));
        }
    }

    /// Carries out one action under the conditions that it states.
    fn write(&mut self) {
        let Some((at, action, seen)) = self.in_flight.pop() else {
            return;
        };
        let stored = self.now()[at];
        let same_node = stored.status == seen.status;
        let [uid, seen_uid] = [stored, seen].map(|it| it.attachment.map(|it| it.0));
        match action {
            Action::Attach if uid.is_none() => {
                self.complete_at = self.history.len();
                self.change(at, |it, uid| it.attachment = Some((uid, Stage::Attaching)));
            }
            Action::Report if same_node && stored.attachment == seen.attachment => {
                self.change(at, |it, _| it.status.reported = true);
            }
            Action::Withdraw if same_node => self.change(at, |it, _| it.status.reported = false),
            Action::Detach { .. } if same_node && uid == seen_uid => {
                self.change(at, |it, _| {
                    it.attachment = uid.map(|uid| (uid, Stage::Detaching));
                });
            }
            _ => {}
        }
    }

    fn attacher(&mut self, at: usize) {
        self.change(at, |it, _| {
            let kept = it.attachment.filter(|it| it.1 != Stage::Detaching);
            it.attachment = kept.map(|(uid, _)| (uid, Stage::Attached));
        });
    }

    /// One step of a node, whose view of its pods is `lag` revisions old.
    fn kubelet(&mut self, at: usize, lag: usize) {
        let wants = self.history[self.history.len().saturating_sub(1 + lag)][at].pod;
        let status = self.now()[at].status;
        match (wants, self.mounted[at]) {
            (true, _) if status.in_use => self.mounted[at] |= status.reported,
            (false, true) => self.mounted[at] = false,
            _ => self.change(at, |it, _| it.status.in_use = wants),
        }
    }

    fn act(&mut self, (action, at, amount): (u8, usize, usize)) {
        let newest = self.history.len() - 1;
        match action {
            0 | 1 => self.change(at, |it, _| it.pod = !it.pod),
            // A new leader: its caches may be older, and it lists the attachments.
            2 => {
                self.in_flight.clear();
                self.cached = [amount, amount + at, at].map(|lag| newest.saturating_sub(lag));
                let uids = self.now().map(|it| it.attachment.map_or(0, |it| it.0));
                self.complete_at = uids.into_iter().max().unwrap();
            }
            3..9 => self.cached[at] = newest.min(self.cached[at] + 1 + amount),
            9..12 => self.plan(),
            12..15 => self.write(),
            15..17 => self.attacher(at),
            _ => self.kubelet(at, amount / 2),
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig {
        rng_seed: RngSeed::Fixed(23),
        failure_persistence: None,
        ..ProptestConfig::default()
    })]

    #[test]
    fn no_volume_is_attached_to_two_nodes_detached_in_use_or_left_attached(
        exclusive in prop::bool::weighted(0.7),
        actions in prop::collection::vec((0..21_u8, 0..NODES, 0..6_usize), 0..400),
    ) {
        let mut world = World {
            volume: volume(if exclusive { "ReadWriteOnce" } else { "ReadWriteMany" }),
            history: vec![[Stored::default(); NODES]],
            cached: [0; 3],
            complete_at: 0,
            in_flight: Vec::new(),
            mounted: [false; NODES],
        };
        let round = (0..NODES).flat_map(|at| {
            [(3, 0, 999), (3, 1, 999), (3, 2, 999), (9, 0, 0), (12, 0, 0), (15, at, 0), (20, at, 0)]
        });
        for action in actions.into_iter().chain(round.cycle().take(21 * 12)) {
            world.act(action);
            let now = world.now();
            prop_assert!(!exclusive || now.iter().filter_map(|it| it.attachment).count() <= 1);
            for (stored, mounted) in now.iter().zip(world.mounted) {
                prop_assert!(!mounted || matches!(stored.attachment, Some((_, Stage::Attached))));
            }
        }
        let now = world.now();
        let pods = now.iter().filter(|it| it.pod).count();
        let mounts = world.mounted.iter().filter(|it| **it).count();
        prop_assert_eq!(mounts, if exclusive { pods.min(1) } else { pods });
        for (stored, mounted) in now.iter().zip(world.mounted) {
            prop_assert_eq!([stored.attachment.is_some(), stored.status.reported], [mounted; 2]);
        }
    }
}

#[test]
fn a_volume_in_use_is_detached_only_from_a_failed_node() {
    let used = Status {
        in_use: true,
        ..Status::default()
    };
    let mut tainted = node(used, false);
    tainted.spec = Node::from_json_value(&json!({"spec": {"taints": [
        {"key": OUT_OF_SERVICE, "effect": "NoExecute"},
    ]}}))
    .unwrap()
    .spec;
    let forced = Some(Action::Detach { forced: true });
    for (node, minutes, action, recheck) in [
        (Some(node(used, true)), 60, None, None),
        (Some(node(used, false)), 5, None, Some(1)),
        (Some(node(used, false)), 6, forced, None),
        (None, 2, None, Some(4)),
        (None, 6, forced, None),
        (Some(tainted), 0, forced, None),
    ] {
        let site = Site {
            node: node.map(Arc::new),
            attachment: Some(attachment(Stage::Attached)),
            unwanted_for: Duration::from_mins(minutes),
            ..Site::default()
        };
        let plan = plan(NAME, &[("a".into(), site)].into(), Timestamp::UNIX_EPOCH);
        assert_eq!(plan.actions.first().map(|it| it.1), action, "{minutes}");
        assert_eq!(plan.recheck, recheck.map(Duration::from_mins));
    }
}

#[test]
fn a_pod_learns_why_its_volume_is_not_attached() {
    let site = |namespace: &str, attachment: Option<Arc<VolumeAttachment>>| {
        let pod = json!({"metadata": {"name": "p", "namespace": namespace}});
        Site {
            node: Some(node(Status::default(), true).into()),
            attachment,
            wanted: Some(volume("ReadWriteOnce")),
            pods: vec![Arc::new(serde_json::from_value(pod).unwrap())],
            unwanted_for: Duration::ZERO,
        }
    };
    let silent = json!({
        "metadata": {"creationTimestamp": "1970-01-01T00:00:00Z"},
        "spec": {"attacher": "d", "nodeName": "a", "source": {}},
    });
    let silent = Arc::new(VolumeAttachment::from_json_value(&silent).unwrap());
    let sites = [("a", site("x", Some(silent))), ("b", site("y", None))];
    let sites = sites.map(|(name, site)| (name.to_owned(), site)).into();
    let messages = |second| -> Vec<String> {
        let plan = plan(NAME, &sites, Timestamp::from_second(second).unwrap());
        plan.notices.into_iter().map(|it| it.message).collect()
    };
    let multi = "Multi-Attach error for volume \"v\" Volume is already used by 1 pod(s) in \
                 different namespaces";
    let timeout = "AttachVolume.Attach failed for volume \"v\" : timed out waiting for \
                   external-attacher of d CSI driver to attach volume h";
    assert_eq!(messages(119), [multi]);
    assert_eq!(messages(120), [timeout, multi]);
}
