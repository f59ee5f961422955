//! ClusterNetworkPolicies: one that is invalid or not enforced, and pods whose resolver defeats its `domainNames`.

use std::net::{IpAddr, Ipv4Addr};

use pintle_kube_types::cluster_dns;
use pintle_kube_types::cluster_policy::{
    Action, ClusterPolicy, DENIED, Enforcer, GROUP, KIND, PLURAL, Tier, VERSION, patterns_of,
};
use pintle_kube_types::connection::ClusterDenial;
use pintle_kube_types::lookup::text;
use pintle_rest::{Api, Object, Resource};

use super::document::{Document, has_ended};
use super::inquiry::{Inquiry, Need};
use super::pod::fix;
use super::words::{count, kubectl, some};
use super::{Cause, Code, Finding, Link};

const POLICY: Resource = Resource::new(GROUP, VERSION, PLURAL, KIND, false);
const USE_CLUSTER_DNS: &str =
    "Set dnsPolicy: ClusterFirst, and give other nameservers to cluster DNS as stub domains";

/// Whether an Admin rule may admit a client that NetworkPolicies deny. False if the user may not list the policies.
pub(super) async fn may_accept_ingress(api: &dyn Api) -> bool {
    let Ok(all) = api.list(&POLICY.collection("")).await else {
        return false;
    };
    let all = all
        .items
        .iter()
        .filter_map(|it| Document::new(&POLICY, it).ok());
    all.map(|it| ClusterPolicy::read(&it["spec"]).0)
        .any(|it| it.tier == Tier::Admin && it.ingress.iter().any(|it| it.action == Action::Accept))
}

/// A connection of the pod that a rule has denied within `seconds`.
pub(super) async fn denied(
    inquiry: &mut Inquiry<'_>,
    pod: &Document,
    seconds: i64,
) -> Option<Cause> {
    if inquiry.is_survey() {
        return None;
    }
    let events = inquiry.events(pod, Need::Detail).await;
    let denial = events
        .iter()
        .find(|it| it.reason == DENIED && it.age <= seconds)?;
    let cause = Cause::note(
        Code::Isolated,
        "a ClusterNetworkPolicy has denied connections of the pod",
    );
    Some(
        cause
            .fact(denial.describe())
            .advise("Check one with `pintle why --from POD URL`"),
    )
}

/// Ends the chain of a denied connection at the policy with the `Deny` rule.
pub(super) fn blame(cause: Cause, policy: &str) -> Cause {
    let object = format!("{}/{policy}", KIND.to_lowercase());
    cause.at(Link::new(KIND, "", policy)).step(
        "If the connection is wanted, accept or pass it in an earlier rule",
        kubectl(&["edit", &object], "", &[]),
    )
}

/// Adds to the cause that a rule accepts `host`, if the pod does not get its address from cluster DNS.
pub(super) fn other_resolver(
    cause: &Cause,
    denial: &ClusterDenial,
    client: &Document,
    (host, nameservers): (&str, &[IpAddr]),
) -> Option<Cause> {
    let patterns = patterns_of(host);
    let domain = denial.domains.iter().find(|it| patterns.contains(it))?;
    let (source, change) = match nameservers {
        [] => ("/etc/hosts".to_owned(), "Remove the name from hostAliases"),
        [only] if Some(*only) == denial.dns => return None,
        all => (
            format!("nameserver {}", some(all.iter().map(ToString::to_string))),
            USE_CLUSTER_DNS,
        ),
    };
    let fact = format!(
        "a rule accepts {domain}, but the pod resolves {host} via {source}, so cluster DNS never allows the address"
    );
    Some(fix(cause.clone().fact(fact), client, change))
}

/// The Service that has taken the address of cluster DNS from the nodes' own servers, which alone allow addresses.
pub(super) async fn own_dns_server(
    inquiry: &mut Inquiry<'_>,
    dns: Option<IpAddr>,
) -> Option<Cause> {
    let services = inquiry
        .all(&Resource::SERVICE, cluster_dns::NAMESPACE, Need::Detail)
        .await?;
    let is_default = |service: &Document| {
        service["metadata"]["labels"][cluster_dns::PROXY_LABEL] == cluster_dns::PROXY
    };
    let address = match dns {
        Some(address) => address,
        None => dns_address(inquiry).await?,
    };
    let service = services.iter().find(|service| {
        text(&service["spec"]["clusterIP"]).parse() == Ok(address)
            && (!is_default(service) || !service.selector().is_empty())
    })?;
    if super::service::ready_endpoints(inquiry, service).await == Some(0) {
        return None;
    }
    let summary = format!(
        "domainNames allow nothing: they need Pintle's DNS server, and the Service {}/{} gets the queries",
        service.namespace(),
        service.name()
    );
    let advice = "Use `networks` in place of domainNames, or delete that Service and give its zones to cluster DNS as stub domains";
    Some(
        Cause::problem(Code::Isolated, summary)
            .at(service.link())
            .advise(advice),
    )
}

/// It is the tenth address of the Service CIDR, whose first is that of the API.
async fn dns_address(inquiry: &mut Inquiry<'_>) -> Option<IpAddr> {
    let api = inquiry
        .get(&Resource::SERVICE, "default", "kubernetes", Need::Detail)
        .await
        .found()?;
    let first: Ipv4Addr = text(&api["spec"]["clusterIP"]).parse().ok()?;
    Some(Ipv4Addr::from_bits(first.to_bits().checked_add(9)?).into())
}

/// A ClusterNetworkPolicy.
pub(super) async fn explain(inquiry: &mut Inquiry<'_>, object: &Document) -> Finding {
    let (policy, errors) = ClusterPolicy::read(&object["spec"]);
    let mut causes = Vec::new();
    if !errors.is_empty() {
        let summary = "the policy is invalid: such an Accept rule matches nothing, and any other denies everything";
        let cause =
            Cause::problem(Code::Isolated, summary).facts(errors.iter().map(ToString::to_string));
        causes.push(cause.step("Correct it", object.kubectl("edit", &[])));
    }
    let nodes = inquiry
        .all(&Resource::NODE, "", Need::Verdict)
        .await
        .unwrap_or_default();
    let names = |enforcer| -> Vec<&str> {
        let nodes = nodes
            .iter()
            .filter(|it| Enforcer::of(&it["status"]) == Some(enforcer));
        nodes.map(Document::name).collect()
    };
    let (old, plugins) = (names(Enforcer::Missing), names(Enforcer::Plugins));
    if !old.is_empty() {
        let summary = format!("the agents of {} are too old to enforce it", some(old));
        causes.push(
            Cause::problem(Code::Isolated, summary).advise("Upgrade them with `pintle upgrade`"),
        );
    }
    if !plugins.is_empty() {
        let reason = format!("it is left to the CNI plugins of {}", some(plugins));
        inquiry.skip("its enforcement", &reason, Need::Verdict);
    }
    let has_domains = policy
        .egress
        .iter()
        .any(|rule| rule.domains().next().is_some());
    if has_domains {
        causes.extend(own_dns_server(inquiry, None).await);
    }
    let namespaces = inquiry.all(&Resource::NAMESPACE, "", Need::Verdict).await;
    let Some(namespaces) = namespaces else {
        return Finding::new("its pods are unknown", causes);
    };
    let is_subject = |pod: &Object| {
        let namespace = namespaces.iter().find(|it| it.name() == pod.meta.namespace);
        policy
            .subject
            .selects(namespace.map(|it| &it.meta.labels), Some(&pod.meta.labels))
    };
    let Some(mut pods) = inquiry
        .select(&Resource::POD, "", Need::Verdict, &is_subject)
        .await
    else {
        return Finding::new("its pods are unknown", causes);
    };
    pods.retain(|it| it["spec"]["hostNetwork"] != true && !has_ended(it));
    let summary = format!("selects {}", count(pods.len(), "pod"));
    if pods.is_empty() {
        let cause = Cause::note(Code::SelectorMatchesNothing, "its subject selects no pod");
        causes.push(cause.advise("Check the labels in spec.subject"));
    }
    pods.retain(|it| matches!(text(&it["spec"]["dnsPolicy"]), "Default" | "None"));
    if let Some(pod) = pods.first()
        && has_domains
    {
        let summary = format!(
            "domainNames allow only addresses from cluster DNS, and the pod has dnsPolicy {}",
            text(&pod["spec"]["dnsPolicy"])
        );
        let mut cause = fix(
            Cause::note(Code::Isolated, summary).at(pod.link()),
            pod,
            USE_CLUSTER_DNS,
        );
        cause.pods = pods.len();
        causes.push(cause);
    }
    Finding::new(summary, causes)
}
