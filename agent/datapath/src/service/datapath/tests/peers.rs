//! Single addresses of other nodes against a comparison of the whole map.

use std::collections::BTreeMap;

use pintle_view::journal::Changes;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::*;
use crate::service::cluster::fixtures::balanced;
use crate::service::{PeerRole, Uplink};

#[test]
fn updates_of_peers_equal_a_full_comparison_also_at_addresses_of_services() {
    let Some(node) = TestNode::new("peers") else {
        return;
    };
    let netns = pintle_lab::Netns::new().unwrap();
    let link = "link add up0 up type bridge\naddress add 192.0.2.1/24 dev up0";
    netns.ip(link).unwrap();
    netns.run(|| {
        let data_path = DataPath::open(&node.config()).unwrap();
        let uplink = Uplink::of([192, 0, 2, 1].into()).unwrap();
        let mut synchroniser = node.synchroniser(data_path.clone());
        synchroniser.set_uplink(Some(uplink.clone()));
        let web = balanced(service("web", "10.96.0.7", &[("", 80, "TCP")]), "192.0.2.2");
        assert_eq!(
            synchroniser.apply([web, ClusterChange::Synced]).problem,
            None
        );
        let read = || -> BTreeMap<u32, u32> {
            let loaded = data_path.inner.loaded.lock();
            loaded.maps.addresses.iter().map(Result::unwrap).collect()
        };
        let addresses = [
            "192.0.2.1",
            "192.0.2.2",
            "192.0.2.3",
            "192.0.2.4",
            "2001:db8::5",
        ];
        let (mut random, mut sizes) = (StdRng::seed_from_u64(1), HashSet::new());
        for step in 0..60 {
            let address: IpAddr = addresses[random.random_range(0..5)].parse().unwrap();
            let role =
                [None, Some(PeerRole::Node), Some(PeerRole::Gateway)][random.random_range(0..3)];
            let status = synchroniser.set_peers(Changes::partial([(address, role)]));
            assert!(
                status.is_none() || address == Ipv4Addr::new(192, 0, 2, 2) || address.is_ipv6()
            );
            let updated = read();
            synchroniser.set_uplink(Some(uplink.clone()));
            assert_eq!(updated, read(), "step {step}");
            sizes.insert(updated.len());
        }
        assert!(sizes.len() > 2, "{sizes:?}");
    });
}
