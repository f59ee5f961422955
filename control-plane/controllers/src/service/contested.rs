//! Says whose an external address is that several Services name, so that nobody wonders who answers there.
//!
//! Looks at each Service that appears or changes, and records an Event about the one that is not reached at
//! a port. The nodes find the same by themselves.

use k8s_openapi::api::core::v1::Service;
use pintle_client::{EventRecorder, Informer, InformerEvent, object_key};
use pintle_kube_types::external::{Claim, Claims, ExternalPort, describe_service, namespace_of};

use crate::runtime::objects;

/// A port that a Service names and another one has.
#[derive(Debug, PartialEq, Eq)]
struct Loss {
    service: String,
    port: ExternalPort,
    owner: String,
}

impl Loss {
    fn message(&self) -> String {
        let owner = describe_service(&self.owner, namespace_of(&self.service));
        format!(
            "{} is already used by {owner}, which asked for it first or has it as its ClusterIP; choose another address or port",
            self.port
        )
    }
}

/// Takes note of the event, and records what a Service loses by it.
pub(super) fn report(
    recorder: &EventRecorder,
    services: &Informer<Service>,
    claims: &mut Claims<String>,
    event: &InformerEvent<Service>,
) {
    let (old, new) = objects::sides(event);
    for loss in losses(claims, old, new) {
        let Some(service) = services.get(&loss.service) else {
            continue;
        };
        recorder.record(
            objects::reference(service.as_ref()),
            "Warning",
            "AddressInUse",
            loss.message(),
        );
    }
}

/// Who is not reached at a port from now on: a Service that names what another one has, or one whose port
/// is another's now.
fn losses(claims: &mut Claims<String>, old: Option<&Service>, new: Option<&Service>) -> Vec<Loss> {
    let Some(service) = new.or(old) else {
        return Vec::new();
    };
    let key = object_key(&service.metadata);
    let (before, after) = (old.map(Claim::with_nodes), new.map(Claim::with_nodes));
    claims.change(&key, before.as_ref(), after.as_ref());
    let is_new = |port: &&ExternalPort| {
        let before = before.as_ref();
        !before.is_some_and(|before| before.ports.contains_key(*port))
    };
    // The nodes report a port that the Service may not use at all.
    let named = after.iter().flat_map(|after| &after.ports);
    let named =
        named.filter(|(at, field)| claims.check(claims.reserved(), &key, **field, at).is_ok());
    let named = named.map(|(at, _)| at).filter(is_new);
    let loss = |port: &ExternalPort| {
        let mut claimants = claims.claimants(port);
        let owner = claimants.next()?;
        let loser = if *owner == key {
            claimants.next()?
        } else {
            &key
        };
        Some(Loss {
            service: loser.clone(),
            port: *port,
            owner: owner.clone(),
        })
    };
    named.filter_map(loss).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn service(name: &str, created: &str, port: u16) -> Service {
        let inside = if name == "old" {
            "10.96.0.8"
        } else {
            "10.96.0.9"
        };
        serde_json::from_value(serde_json::json!({
            "metadata": {"namespace": "default", "name": name, "creationTimestamp": created},
            "spec": {
                "clusterIP": inside,
                "externalIPs": ["198.51.100.1"],
                "ports": [{"port": port}],
            },
        }))
        .unwrap()
    }

    #[test]
    fn an_owner_in_another_namespace_is_not_named() {
        for (owner, named) in [
            ("a/old", "by Service a/old,"),
            ("b/old", "by a Service of another namespace,"),
        ] {
            let loss = Loss {
                service: "a/young".to_owned(),
                port: ExternalPort::tcp(([198, 51, 100, 1], 80).into()),
                owner: owner.to_owned(),
            };
            assert!(loss.message().contains(named), "{}", loss.message());
        }
    }

    #[test]
    fn the_younger_service_loses_whichever_names_the_address_first() {
        let old = service("old", "2026-01-01T00:00:00Z", 80);
        let young = service("young", "2026-01-02T00:00:00Z", 80);
        let elsewhere = service("young", "2026-01-02T00:00:00Z", 81);
        let words = |losses: Vec<Loss>| -> Vec<String> {
            let losses = losses.into_iter();
            losses
                .map(|loss| format!("{}: {} has {}", loss.service, loss.owner, loss.port))
                .collect()
        };
        let lost = ["default/young: default/old has 198.51.100.1:80 (TCP)"];
        for [first, second] in [[&old, &young], [&young, &old]] {
            let mut claims = Claims::default();
            assert!(losses(&mut claims, None, Some(first)).is_empty());
            assert_eq!(words(losses(&mut claims, None, Some(second))), lost);
            let again = losses(&mut claims, Some(&young), Some(&young));
            assert!(again.is_empty(), "it is told once");
            assert!(losses(&mut claims, Some(&young), Some(&elsewhere)).is_empty());
            let back = losses(&mut claims, Some(&elsewhere), Some(&young));
            assert_eq!(words(back), lost);
            assert!(losses(&mut claims, Some(&old), None).is_empty());
        }
    }
}
