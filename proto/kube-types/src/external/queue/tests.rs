//! The order of Services that ask for one port.

use serde_json::json;

use super::*;
use crate::external::{Claim, Claims};

fn service(created: &str, address: &str, port: u16, places: &Places) -> Service {
    serde_json::from_value(json!({
        "metadata": {"creationTimestamp": created, "annotations": {QUEUE_PLACES: places.to_string()}},
        "spec": {"clusterIPs": ["10.96.0.9", "fd00::9"], "externalIPs": [address], "ports": [{"port": port}]},
    }))
    .unwrap()
}

#[test]
fn an_older_service_that_is_edited_waits_behind_the_one_that_serves() {
    for address in ["198.51.100.1", "2001:db8::1"] {
        let (old, young, none) = (
            "2020-01-01T00:00:00Z",
            "2021-01-01T00:00:00Z",
            Places::default(),
        );
        let (serving, before) = (
            service(young, address, 80, &none),
            service(old, address, 81, &none),
        );
        let mut queues = Queues::default();
        queues.add("a/serving", &Standing::of(&serving));
        queues.add("a/edited", &Standing::of(&before));
        let asked = Standing::of(&service(old, address, 80, &none));
        let places = queues.places("a/edited", &Standing::of(&before), &asked);
        let edited = service(old, address, 80, &places);
        assert_eq!(Places::of(&edited), places);

        let mut claims = Claims::default();
        claims.change(&"a/edited", None, Some(&Claim::of(&edited)));
        claims.change(&"a/serving", None, Some(&Claim::of(&serving)));
        let at = ExternalPort::new(address.parse().unwrap(), 80, None).unwrap();
        assert!(claims.claimants(&at).eq(&["a/serving", "a/edited"]));

        // A place is kept through later edits, and the Service that gave up its port comes back last.
        let stored = Standing::of(&edited);
        queues.add("a/edited", &stored);
        queues.remove("a/serving", &Standing::of(&serving));
        assert_eq!(queues.places("a/edited", &stored, &asked), places);
        let again = queues.places("a/serving", &Standing::default(), &Standing::of(&serving));
        assert_eq!((places.at(&at), again.at(&at)), (1, 2));
    }
}
