//! Pintle or the driver dies in the middle of a call, or the driver hangs or fails.

use std::fs;

use nix::sys::signal::Signal;
use serde_json::json;
use tonic::Status;

use super::cluster::{Cluster, DRIVERS, PODS, Victim, claim, pod};
use super::driver::{Driver, Point, Step, When};
use crate::harness::node::text;

const STEPS: [Step; 8] = [
    Step::Provision,
    Step::Attach,
    Step::Stage,
    Step::Publish,
    Step::Unpublish,
    Step::Unstage,
    Step::Detach,
    Step::Delete,
];

fn start() -> Option<Cluster> {
    let mut cluster =
        Cluster::start(&json!({"volumeLifecycleModes": ["Persistent", "Ephemeral"]}))?;
    cluster.driver.start();
    Some(cluster)
}

/// What a pod has written to a volume.
fn written(cluster: &Cluster, id: &str) -> String {
    fs::read_to_string(cluster.driver.volume(id).join("file")).unwrap_or_default()
}

fn wait_written(cluster: &mut Cluster, id: &str) {
    cluster.wait("the pod has written", |it| !written(it, id).is_empty());
}

/// Takes a volume through its life and kills the victim at each trap.
fn life(cluster: &mut Cluster, victim: Victim, traps: &[Point]) {
    println!("killing {victim:?} at {traps:?}");
    cluster.victim = Some(victim);
    cluster.driver.state().traps = traps.to_vec();
    let id = cluster.create_claim("data", "ReadWriteOnce", "Filesystem");
    cluster.create_pod(&pod("writer", claim("data"), "echo kept >>/data/file"));
    wait_written(cluster, &id);
    cluster.remove_pods();
    assert_eq!(written(cluster, &id), "kept\n");
    cluster.remove_claims();
    assert_eq!(fs::read_dir(cluster.driver.volume("")).unwrap().count(), 0);
    assert_eq!(cluster.driver.state().traps, []);
}

/// The pod's object is deleted while a call is in flight, and the call's response is lost.
fn abandon(cluster: &mut Cluster, victim: Victim, point: Point) {
    println!("deleting the pod and killing {victim:?} at {point:?}");
    cluster.victim = None;
    cluster.driver.state().traps = vec![point];
    cluster.create_claim("data", "ReadWriteOnce", "Filesystem");
    cluster.create_pod(&pod("writer", claim("data"), "true"));
    cluster.wait("the call is in flight", |it| {
        it.driver.state().sprung.is_some()
    });
    cluster.delete(&format!("{PODS}/writer?gracePeriodSeconds=0"));
    cluster.victim = Some(victim);
    cluster.remove_pods();
    cluster.remove_claims();
}

#[test]
fn a_volume_survives_kills_of_pintle() {
    let Some(mut cluster) = start() else { return };
    let traps = [Step::Stage, Step::Unpublish].map(|step| (step, When::After));
    life(&mut cluster, Victim::Pintle, &traps);
    abandon(&mut cluster, Victim::Pintle, (Step::Publish, When::After));
}

#[test]
fn a_volume_survives_kills_of_the_driver() {
    let Some(mut cluster) = start() else { return };
    life(
        &mut cluster,
        Victim::Driver,
        &STEPS.map(|step| (step, When::After)),
    );
    abandon(&mut cluster, Victim::Driver, (Step::Stage, When::After));

    // A driver that has lost its state leaves no mount or attachment either.
    let id = cluster.create_claim("data", "ReadWriteOnce", "Filesystem");
    cluster.create_pod(&pod("writer", claim("data"), "echo kept >/data/file"));
    wait_written(&mut cluster, &id);
    cluster.driver.state().lose_volumes();
    cluster.delete(PODS);
    cluster.wait_warning("writer", "is still mounted");
    assert!(cluster.driver.state().attached.contains(&id));
    cluster.driver.state().failure = Some(Status::not_found("no such volume"));
    cluster.remove_pods();
    assert_eq!(cluster.driver.state().failed_calls, 2);
    assert_eq!(written(&cluster, &id), "kept\n");
}

fn at_every_point(victim: Victim) {
    let Some(mut cluster) = start() else { return };
    for step in STEPS {
        for when in [When::Before, When::After] {
            life(&mut cluster, victim, &[(step, when)]);
            if matches!(step, Step::Stage | Step::Publish) {
                abandon(&mut cluster, victim, (step, when));
            }
        }
    }
}

#[test]
#[ignore = "full: twenty lives of a volume, each with a restart"]
fn pintle_is_killed_at_every_point() {
    at_every_point(Victim::Pintle);
}

#[test]
#[ignore = "full: twenty lives of a volume"]
fn the_driver_is_killed_at_every_point() {
    at_every_point(Victim::Driver);
}

#[test]
#[ignore = "full: restarts the node"]
fn a_volume_is_unmounted_when_its_driver_returns_after_a_restart() {
    let Some(mut cluster) = start() else { return };
    let id = cluster.create_claim("data", "ReadWriteOnce", "Filesystem");
    cluster.create_pod(&pod("writer", claim("data"), "echo kept >/data/file"));
    wait_written(&mut cluster, &id);
    cluster.driver.kill();
    cluster.delete(&format!("{PODS}/writer?gracePeriodSeconds=0"));
    cluster.node.restart(Signal::SIGKILL);
    assert!(cluster.driver.state().is_mounted(&id));
    cluster.driver.start();
    cluster.remove_pods();
    assert_eq!(written(&cluster, &id), "kept\n");
}

#[test]
fn a_hung_or_failing_driver_blocks_only_its_own_pods() {
    let Some(mut cluster) = start() else { return };
    let inline = |driver: &str| json!({"csi": {"driver": driver}});
    let mut other = Driver::new("other.example.com", &cluster.node);
    let spec = json!({"volumeLifecycleModes": ["Ephemeral"]});
    cluster.create(
        DRIVERS,
        &json!({"metadata": {"name": other.name()}, "spec": spec}),
    );
    other.state().failure = Some(Status::internal("the array is offline"));
    other.start();

    cluster.driver.state().traps = vec![(Step::Publish, When::Before)];
    cluster.create_pod(&pod("hung", inline(cluster.driver.name()), "true"));
    cluster.create_pod(&pod("orphan", inline("absent.example.com"), "true"));
    cluster.wait("the call hangs", |it| it.driver.state().sprung.is_some());

    cluster.create_pod(&pod("failing", inline(other.name()), "true"));
    cluster.wait_warning(
        "failing",
        "rpc error: code = Internal desc = the array is offline",
    );
    other.state().failure = None;
    cluster.wait_ready("failing");
    cluster.create_pod(&pod("sibling", inline(cluster.driver.name()), "true"));
    cluster.wait_ready("sibling");

    cluster.wait_warning(
        "orphan",
        "absent.example.com not found in the list of registered CSI drivers",
    );
    cluster.wait_warning("hung", "MountVolume.SetUp has not finished");
    assert_eq!(
        cluster.get(&format!("{PODS}/hung"))["status"]["phase"],
        "Pending"
    );
    cluster.driver.start();
    cluster.wait_ready("hung");
    cluster.remove_pods();
}

#[test]
#[ignore = "full: waits 20 s for a driver that hangs"]
fn a_teardown_releases_volumes_through_the_driver_and_passes_one_that_hangs() {
    let Some(mut cluster) = start() else { return };
    cluster.node.signal(Signal::SIGTERM);
    let mut command = cluster.node.up_command();
    cluster.node.fake_system_state(&mut command, "stopping");
    cluster.node.start_command(command);
    let id = cluster.create_claim("data", "ReadWriteOnce", "Filesystem");
    cluster.create_pod(&pod("writer", claim("data"), "printf x >>/data/file"));
    wait_written(&mut cluster, &id);
    cluster.node.signal(Signal::SIGTERM);
    assert!(!cluster.driver.state().is_mounted(&id));
    assert!(!cluster.node.log().contains("timed out sending"));

    cluster.node.up();
    cluster.wait("the volume is back", |it| written(it, &id) == "xx");
    cluster.driver.state().traps = vec![(Step::Unpublish, When::Before)];
    let down = cluster.node.down();
    let said = text(&down.stdout);
    let report = format!("failed to unmount {id} of pod default/writer: timed out");
    assert!(down.status.success() && said.contains(&report), "{said}");
    assert_eq!(cluster.node.traces(), [""; 0]);
    assert_eq!(written(&cluster, &id), "xx");
}
