//! The rule sets of a pod at an address in quarantine, against the interpreter's verdicts for both sides.

use super::identities::check_directory;
use super::*;
use crate::network::PodCidrs;
use crate::network::pod_cidrs::tests::node;
use crate::network::policy::{Exposure, Lease, Leases};

const ADDRESS: &str = "10.0.0.2";
/// Those of [`POD_CIDR`], which is the stale node's.
const STALE: [&str; 4] = ["10.0.0.4", "10.0.0.5", "10.0.0.6", "10.0.0.7"];
/// A pod of this node, and one of a third.
const NEIGHBOUR: &str = "10.0.0.3";
const THIRD: &str = "10.0.0.1";

fn exposed(model: &Model, is_pod: bool, is_to_all: bool) -> Cluster {
    let mut cluster = model.cluster();
    let own = node("own", 0, &["10.0.0.2/31"], OWN);
    let stale = node("stale", 0, &[POD_CIDR], OTHER);
    cluster.owners = PodCidrs::resolve(&["10.0.0.0/24".parse().unwrap()], Some(&own), &[stale]);
    let lease = Lease {
        addresses: vec![ADDRESS.parse().unwrap()],
        is_pod,
        exposure: Exposure {
            nodes: BTreeSet::from(["stale".to_owned()]),
            is_to_all,
        },
    };
    let uid = if is_pod { "own" } else { "container" };
    let leases = Leases::from([(uid.to_owned(), lease)]);
    cluster.set_leases(&leases, &mut Touched::default());
    cluster
}

/// The first pod alone has [`ADDRESS`].
fn placed(mut model: Model) -> Model {
    for pod in &mut model.world.pods {
        let address = &mut pod["status"]["podIPs"][0]["ip"];
        if *address == ADDRESS || *address == "10.0.0.0" {
            *address = json!(STALE[2]);
        }
    }
    model.world.pods[0]["status"]["podIPs"][0]["ip"] = json!(ADDRESS);
    model.world.pods[0]["metadata"]["uid"] = json!("own");
    model
}

/// The model as each pod at an address sees it.
fn seen_from(model: &Model, address: &str) -> Vec<Model> {
    let pods = model.world.pods.iter().enumerate();
    let there = pods.filter(|(_, pod)| pod["status"]["podIPs"][0]["ip"] == address);
    let with_first = |(at, _)| {
        let mut other = model.clone();
        other.world.pods.swap(0, at);
        other
    };
    there.map(with_first).collect()
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 400, rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

    #[test]
    fn an_exposed_pod_gets_what_both_sides_allow(model in model().prop_map(placed), is_to_all: bool) {
        let cluster = exposed(&model, true, is_to_all);
        for direction in [Direction::Ingress, Direction::Egress] {
            let recipe = recipe(&cluster, &model.world, direction).filter(|it| !it.remote.is_empty());
            let Some(recipe) = recipe else { continue };
            check_directory(&BTreeMap::from([(1, &recipe)]), &cluster);
            let ranges = recipe.ranges(&cluster);
            for remote in STALE.into_iter().chain([NEIGHBOUR, THIRD, OTHER]) {
                let others = seen_from(&model, remote);
                for (protocol, port) in PORTS.into_iter().chain([(1, 0)]) {
                    let it = Connection { direction, remote, protocol, port, resolved: &[] };
                    let theirs = Connection { direction: direction.opposite(), remote: ADDRESS, ..it };
                    let they_allow = others.iter().all(|other| other.allows(theirs));
                    let is_admitted = if STALE.contains(&remote) {
                        they_allow && !others.is_empty()
                    } else {
                        they_allow || !is_to_all || remote == NEIGHBOUR
                    };
                    let is_allowed = look_up(&ranges, remote.parse().unwrap(), protocol, port);
                    prop_assert_eq!(is_allowed, model.allows(it) && is_admitted, "{:?}", it);
                }
            }
        }
    }
}

#[test]
fn a_container_at_an_exposed_address_counts_as_no_pod() {
    let pod = |app: &str, address: &str| {
        let metadata = json!({"namespace": "a", "labels": {"app": app}});
        json!({"metadata": metadata, "status": {"podIPs": [{"ip": address}]}})
    };
    let spec = "{podSelector: {matchLabels: {app: db}}, ingress: [{from: [{podSelector: {}}]}]}";
    let spec: Value = pintle_yaml::from_str(spec).unwrap();
    let model = Model {
        world: World {
            namespaces: [json!({}), json!({})],
            pods: vec![
                pod("web", NEIGHBOUR),
                pod("db", STALE[2]),
                pod("web", STALE[3]),
            ],
            policies: vec![json!({"metadata": {"namespace": "a"}, "spec": spec})],
        },
        nodes: [json!({}), json!({})],
        policies: Vec::new(),
    };
    let cluster = exposed(&model, false, false);
    let container = cluster.own("container").unwrap();
    assert_eq!(Recipe::of(&cluster, container, Direction::Ingress), None);
    let recipe = Recipe::of(&cluster, container, Direction::Egress).unwrap();
    let allowed = |address: &str| recipe.allowed(&cluster, address.parse().unwrap());
    assert_eq!(
        [STALE[2], STALE[3], OTHER].map(allowed),
        [Ports::NONE, Ports::Every, Ports::Every]
    );
}
