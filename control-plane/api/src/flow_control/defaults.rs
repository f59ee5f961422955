//! The mandatory and the suggested objects of Kubernetes v1.36, as they are stored.

use pintle_kube_types::Object;
use serde_json::{Value, json};

use super::GROUP;
use crate::auth::authenticate::GROUP_UNAUTHENTICATED;
use crate::auth::{GROUP_AUTHENTICATED, GROUP_MASTERS, GROUP_NODES, GROUP_SERVICE_ACCOUNTS};

/// Whether the server keeps the spec of a suggested object at its default.
pub(crate) const AUTO_UPDATE: &str = "apf.kubernetes.io/autoupdate-spec";
/// The name of the level without limits, and of its schema.
pub const EXEMPT: &str = "exempt";
pub(crate) const CATCH_ALL: &str = "catch-all";

const EVERYONE: [&str; 2] = [GROUP_UNAUTHENTICATED, GROUP_AUTHENTICATED];
const BY_USER: Option<&str> = Some("ByUser");
const BY_NAMESPACE: Option<&str> = Some("ByNamespace");

/// The levels that always exist.
pub fn mandatory_levels() -> Vec<Object> {
    let exempt =
        json!({"type": "Exempt", "exempt": {"nominalConcurrencyShares": 0, "lendablePercent": 0}});
    vec![
        object("PriorityLevelConfiguration", EXEMPT, &exempt),
        limited(CATCH_ALL, 5, 0, &json!({"type": "Reject"})),
    ]
}

pub(crate) fn suggested_levels() -> Vec<Object> {
    let levels = [
        ("leader-election", 10, 0, 16, 4),
        ("node-high", 40, 25, 64, 6),
        ("system", 30, 33, 64, 6),
        ("workload-high", 40, 50, 128, 6),
        ("workload-low", 100, 90, 128, 6),
        ("global-default", 20, 50, 128, 6),
    ];
    let levels = levels.map(|(name, shares, lendable, queues, hand_size)| {
        let queuing = json!({"queues": queues, "handSize": hand_size, "queueLengthLimit": 50});
        limited(
            name,
            shares,
            lendable,
            &json!({"type": "Queue", "queuing": queuing}),
        )
    });
    levels.into()
}

/// The schemas that always exist.
pub fn mandatory_schemas() -> Vec<Object> {
    vec![
        schema(
            EXEMPT,
            EXEMPT,
            1,
            None,
            &everything(&groups(&[GROUP_MASTERS])),
        ),
        schema(
            CATCH_ALL,
            CATCH_ALL,
            10000,
            BY_USER,
            &everything(&groups(&EVERYONE)),
        ),
    ]
}

pub(crate) fn suggested_schemas() -> Vec<Object> {
    let user = |name: &str| json!({"kind": "User", "user": {"name": name}});
    let (manager, scheduler) = (
        user("system:kube-controller-manager"),
        user("system:kube-scheduler"),
    );
    let system = json!({"kind": "ServiceAccount", "serviceAccount": {"namespace": "kube-system", "name": "*"}});
    let leases = |verbs: &[&str]| json!({"verbs": verbs, "apiGroups": ["coordination.k8s.io"], "resources": ["leases"], "namespaces": ["*"]});
    let probes = json!({
        "subjects": groups(&EVERYONE),
        "nonResourceRules": [{"verbs": ["get"], "nonResourceURLs": ["/healthz", "/readyz", "/livez"]}],
    });
    let election = json!({
        "subjects": [manager, scheduler, system],
        "resourceRules": [leases(&["get", "create", "update"])],
    });
    let nodes = groups(&[GROUP_NODES]);
    let heartbeats = json!({
        "subjects": nodes,
        "resourceRules": [anywhere("", &["nodes", "nodes/status"]), leases(&["*"])],
    });
    let high = |name, precedence, subject: Value| {
        schema(
            name,
            "workload-high",
            precedence,
            BY_NAMESPACE,
            &everything(&[subject]),
        )
    };
    let (accounts, others) = (groups(&[GROUP_SERVICE_ACCOUNTS]), groups(&EVERYONE));
    vec![
        schema("probes", EXEMPT, 2, None, &probes),
        schema(
            "system-leader-election",
            "leader-election",
            100,
            BY_USER,
            &election,
        ),
        schema("system-node-high", "node-high", 400, BY_USER, &heartbeats),
        schema("system-nodes", "system", 500, BY_USER, &everything(&nodes)),
        high("kube-controller-manager", 800, manager),
        high("kube-scheduler", 800, scheduler),
        high("kube-system-service-accounts", 900, system),
        schema(
            "service-accounts",
            "workload-low",
            9000,
            BY_USER,
            &everything(&accounts),
        ),
        schema(
            "global-default",
            "global-default",
            9900,
            BY_USER,
            &everything(&others),
        ),
    ]
}

fn object(kind: &str, name: &str, spec: &Value) -> Object {
    let object = json!({
        "apiVersion": format!("{GROUP}/v1"),
        "kind": kind,
        "metadata": {"name": name, "generation": 1, "annotations": {AUTO_UPDATE: "true"}},
        "spec": spec,
        "status": {},
    });
    Object::from_value(object).unwrap_or_default()
}

fn limited(name: &str, shares: u32, lendable: u32, response: &Value) -> Object {
    let limited = json!({"nominalConcurrencyShares": shares, "lendablePercent": lendable, "limitResponse": response});
    let spec = json!({"type": "Limited", "limited": limited});
    object("PriorityLevelConfiguration", name, &spec)
}

fn schema(name: &str, level: &str, precedence: u32, method: Option<&str>, rule: &Value) -> Object {
    let mut spec = json!({
        "priorityLevelConfiguration": {"name": level}, "matchingPrecedence": precedence, "rules": [rule],
    });
    if let Some(method) = method {
        spec["distinguisherMethod"] = json!({"type": method});
    }
    object("FlowSchema", name, &spec)
}

fn groups(names: &[&str]) -> Vec<Value> {
    let group = |name| json!({"kind": "Group", "group": {"name": name}});
    names.iter().map(group).collect()
}

fn anywhere(group: &str, resources: &[&str]) -> Value {
    json!({"verbs": ["*"], "apiGroups": [group], "resources": resources, "namespaces": ["*"], "clusterScope": true})
}

fn everything(subjects: &[Value]) -> Value {
    json!({
        "subjects": subjects,
        "resourceRules": [anywhere("*", &["*"])],
        "nonResourceRules": [{"verbs": ["*"], "nonResourceURLs": ["*"]}],
    })
}
