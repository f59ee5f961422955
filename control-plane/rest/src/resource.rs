//! Resources and their paths, and how `KIND/NAME` on a command line is resolved to one through discovery.

use std::borrow::Cow;
use std::collections::HashSet;
use std::fmt;

use pintle_util::sort::Order as _;
use serde::Deserialize;

use crate::{Api, ApiError, ApiPath};

/// A kind of object at one version.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Resource {
    /// The API group; empty for the core group.
    pub group: Cow<'static, str>,
    /// The version, such as `v1`.
    pub version: Cow<'static, str>,
    /// The name in paths, such as `deployments`.
    pub plural: Cow<'static, str>,
    /// The kind, such as `Deployment`.
    pub kind: Cow<'static, str>,
    /// Whether its objects are in namespaces.
    pub namespaced: bool,
}

macro_rules! built_in {
    ($($name:ident: $group:literal $plural:literal $kind:literal $namespaced:literal,)+) => {
        impl Resource {
            $(
                #[doc = concat!("`", $plural, "`, version 1.")]
                pub const $name: Self = Self::new($group, "v1", $plural, $kind, $namespaced);
            )+
        }

        /// The resources that every Kubernetes serves, as far as this crate names them.
        pub static BUILT_IN: &[Resource] = &[$(Resource::$name),+];
    };
}

built_in! {
    POD: "" "pods" "Pod" true,
    SERVICE: "" "services" "Service" true,
    NODE: "" "nodes" "Node" false,
    NAMESPACE: "" "namespaces" "Namespace" false,
    EVENT: "" "events" "Event" true,
    CONFIG_MAP: "" "configmaps" "ConfigMap" true,
    RESOURCE_QUOTA: "" "resourcequotas" "ResourceQuota" true,
    PERSISTENT_VOLUME: "" "persistentvolumes" "PersistentVolume" false,
    PERSISTENT_VOLUME_CLAIM: "" "persistentvolumeclaims" "PersistentVolumeClaim" true,
    REPLICATION_CONTROLLER: "" "replicationcontrollers" "ReplicationController" true,
    DEPLOYMENT: "apps" "deployments" "Deployment" true,
    REPLICA_SET: "apps" "replicasets" "ReplicaSet" true,
    STATEFUL_SET: "apps" "statefulsets" "StatefulSet" true,
    DAEMON_SET: "apps" "daemonsets" "DaemonSet" true,
    CONTROLLER_REVISION: "apps" "controllerrevisions" "ControllerRevision" true,
    JOB: "batch" "jobs" "Job" true,
    CRON_JOB: "batch" "cronjobs" "CronJob" true,
    ENDPOINT_SLICE: "discovery.k8s.io" "endpointslices" "EndpointSlice" true,
    STORAGE_CLASS: "storage.k8s.io" "storageclasses" "StorageClass" false,
    LEASE: "coordination.k8s.io" "leases" "Lease" true,
    SECRET: "" "secrets" "Secret" true,
    SERVICE_ACCOUNT: "" "serviceaccounts" "ServiceAccount" true,
    INGRESS: "networking.k8s.io" "ingresses" "Ingress" true,
    INGRESS_CLASS: "networking.k8s.io" "ingressclasses" "IngressClass" false,
    DISRUPTION_BUDGET: "policy" "poddisruptionbudgets" "PodDisruptionBudget" true,
    ROLE: "rbac.authorization.k8s.io" "roles" "Role" true,
    CLUSTER_ROLE: "rbac.authorization.k8s.io" "clusterroles" "ClusterRole" false,
    PRIORITY_CLASS: "scheduling.k8s.io" "priorityclasses" "PriorityClass" false,
    RUNTIME_CLASS: "node.k8s.io" "runtimeclasses" "RuntimeClass" false,
    DEVICE_CLASS: "resource.k8s.io" "deviceclasses" "DeviceClass" false,
    RESOURCE_CLAIM: "resource.k8s.io" "resourceclaims" "ResourceClaim" true,
    RESOURCE_CLAIM_TEMPLATE: "resource.k8s.io" "resourceclaimtemplates" "ResourceClaimTemplate" true,
    RESOURCE_SLICE: "resource.k8s.io" "resourceslices" "ResourceSlice" false,
    PRIORITY_LEVEL: "flowcontrol.apiserver.k8s.io" "prioritylevelconfigurations" "PriorityLevelConfiguration" false,
    VALIDATING_POLICY: "admissionregistration.k8s.io" "validatingadmissionpolicies" "ValidatingAdmissionPolicy" false,
    MUTATING_POLICY: "admissionregistration.k8s.io" "mutatingadmissionpolicies" "MutatingAdmissionPolicy" false,
}

impl Resource {
    /// A resource that is known without discovery.
    pub const fn new(
        group: &'static str,
        version: &'static str,
        plural: &'static str,
        kind: &'static str,
        namespaced: bool,
    ) -> Self {
        Self {
            group: Cow::Borrowed(group),
            version: Cow::Borrowed(version),
            plural: Cow::Borrowed(plural),
            kind: Cow::Borrowed(kind),
            namespaced,
        }
    }

    /// The `apiVersion` of its objects.
    pub fn api_version(&self) -> String {
        if self.group.is_empty() {
            self.version.to_string()
        } else {
            format!("{}/{}", self.group, self.version)
        }
    }

    /// The path of its objects in a namespace, or in all of them if that is empty.
    pub fn collection(&self, namespace: &str) -> ApiPath {
        let mut path = group_path(&self.group, &self.version);
        if self.namespaced && !namespace.is_empty() {
            path = path.join("namespaces").join(namespace);
        }
        path.join(&self.plural)
    }

    /// The path of one object.
    pub fn object(&self, namespace: &str, name: &str) -> ApiPath {
        self.collection(namespace).join(name)
    }
}

fn group_path(group: &str, version: &str) -> ApiPath {
    if group.is_empty() {
        ApiPath::new("/api").join(version)
    } else {
        ApiPath::new("/apis").join(group).join(version)
    }
}

/// The group and the version of an `apiVersion`.
pub fn split_api_version(api_version: &str) -> (&str, &str) {
    api_version.split_once('/').unwrap_or(("", api_version))
}

/// The object that a command is about. It may not exist.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Target {
    /// Its resource.
    pub resource: Resource,
    /// Its namespace; empty for a cluster-scoped resource.
    pub namespace: String,
    /// Its name.
    pub name: String,
}

impl Target {
    /// The object's path.
    pub fn path(&self) -> ApiPath {
        self.resource.object(&self.namespace, &self.name)
    }
}

impl fmt::Display for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.resource.kind.to_lowercase(), self.name)
    }
}

/// Why arguments name no object.
#[derive(Debug, thiserror::Error)]
pub enum ResolveError {
    /// They have another form.
    #[error("invalid object {given:?}: expected KIND/NAME or KIND NAME, such as deploy/web")]
    Usage {
        /// The arguments.
        given: String,
    },
    /// Discovery does not list the kind. The message is kubectl's.
    #[error("the server doesn't have a resource type {kind:?}")]
    UnknownKind {
        /// The kind as it was given.
        kind: String,
    },
    /// Discovery failed, or a name is invalid.
    #[error(transparent)]
    Api(#[from] ApiError),
}

#[derive(Deserialize)]
struct GroupList {
    groups: Vec<Group>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Group {
    name: String,
    versions: Vec<Version>,
    preferred_version: Option<Version>,
}

#[derive(Deserialize, PartialEq)]
struct Version {
    version: String,
}

#[derive(Deserialize)]
struct ResourceList {
    resources: Option<Vec<Listed>>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Listed {
    name: String,
    singular_name: String,
    kind: String,
    namespaced: bool,
    short_names: Vec<String>,
    verbs: Option<Vec<String>>,
}

impl Listed {
    fn is_called(&self, name: &str) -> bool {
        [&self.name, &self.singular_name, &self.kind]
            .iter()
            .any(|own| !own.is_empty() && own.eq_ignore_ascii_case(name))
    }

    fn resource(&self, group: &str, version: &str) -> Resource {
        Resource {
            group: group.to_owned().into(),
            version: version.to_owned().into(),
            plural: self.name.clone().into(),
            kind: self.kind.clone().into(),
            namespaced: self.namespaced,
        }
    }
}

/// Whether `version.group`, `group` or the first labels of a group name this group and version.
fn qualifies(qualifier: &str, group: &str, version: &str) -> bool {
    qualifier == format!("{version}.{group}")
        || format!("{group}.").starts_with(&format!("{qualifier}."))
}

impl dyn Api + '_ {
    /// Resolves `KIND/NAME` or `KIND NAME`.
    pub async fn target(&self, words: &[String], namespace: &str) -> Result<Target, ResolveError> {
        let parts = match words {
            [word] => word.split_once('/'),
            [kind, name] if !kind.contains('/') => Some((kind.as_str(), name.as_str())),
            _ => None,
        };
        let Some((kind, name)) = parts.filter(|(kind, name)| !kind.is_empty() && !name.is_empty())
        else {
            let given = words.join(" ");
            return Err(ResolveError::Usage { given });
        };
        let resource = self.resolve(kind).await?;
        let namespace = if resource.namespaced { namespace } else { "" };
        let target = Target {
            resource,
            namespace: namespace.to_owned(),
            name: name.to_owned(),
        };
        target.path().to_uri()?;
        Ok(target)
    }

    /// Resolves a plural, singular, kind or short name, optionally followed by `.group` or
    /// `.version.group`. As in kubectl, the first group in the server's order wins.
    pub async fn resolve(&self, kind: &str) -> Result<Resource, ResolveError> {
        let lower = kind.to_lowercase();
        let (name, qualifier) = match lower.split_once('.') {
            Some((name, qualifier)) => (name, Some(qualifier)),
            None => (lower.as_str(), None),
        };
        let mut versions = self.group_versions().await?;
        versions
            .retain(|(group, version)| qualifier.is_none_or(|it| qualifies(it, group, version)));

        let mut by_short_name = None;
        for (group, version) in &versions {
            let resources = match self.discover(group, version).await {
                Ok(resources) => resources,
                // An aggregated API that is down must not hide the groups after it.
                Err(ApiError::Status { .. }) if qualifier.is_none() => continue,
                Err(error) => return Err(error.into()),
            };
            if let Some(listed) = resources.iter().find(|listed| listed.is_called(name)) {
                return Ok(listed.resource(group, version));
            }
            let is_short = |listed: &&Listed| listed.short_names.iter().any(|it| it == name);
            if by_short_name.is_none()
                && let Some(listed) = resources.iter().find(is_short)
            {
                let resource = listed.resource(group, version);
                // A full name in a later group wins, but `deploy` is not worth a request per group.
                if BUILT_IN.contains(&resource) {
                    return Ok(resource);
                }
                by_short_name = Some(resource);
            }
        }
        by_short_name.ok_or_else(|| ResolveError::UnknownKind {
            kind: kind.to_owned(),
        })
    }
    /// Each resource that can be watched, at its preferred version, and the group versions whose discovery failed.
    /// The other resources, such as metrics, are computed on request.
    pub async fn watchable(&self) -> Result<(Vec<Resource>, Vec<(String, ApiError)>), ApiError> {
        let (mut resources, mut failures, mut seen) = (Vec::new(), Vec::new(), HashSet::new());
        for (group, version) in self.group_versions().await? {
            match self.discover(&group, &version).await {
                Ok(mut listed) => {
                    listed.retain(|it| {
                        it.verbs.iter().flatten().any(|verb| verb == "watch")
                            && seen.insert((group.clone(), it.name.clone()))
                    });
                    resources.extend(listed.iter().map(|it| it.resource(&group, &version)));
                }
                Err(error) if group.is_empty() => return Err(error),
                Err(error) => failures.push((format!("the API {group}/{version}"), error)),
            }
        }
        Ok((resources, failures))
    }

    /// The groups in the server's order, each with its preferred version first.
    async fn group_versions(&self) -> Result<Vec<(String, String)>, ApiError> {
        let mut versions = vec![(String::new(), "v1".to_owned())];
        let list: GroupList = self.json(&ApiPath::new("/apis")).await?;
        for mut group in list.groups {
            let preferred = group.preferred_version.as_ref();
            group.versions.order_by_key(|it| Some(it) != preferred);
            for Version { version } in group.versions {
                versions.push((group.name.clone(), version));
            }
        }
        Ok(versions)
    }

    /// The resources of a group version, without subresources.
    async fn discover(&self, group: &str, version: &str) -> Result<Vec<Listed>, ApiError> {
        let list: ResourceList = self.json(&group_path(group, version)).await?;
        let mut resources = list.resources.unwrap_or_default();
        resources.retain(|listed| !listed.name.contains('/'));
        Ok(resources)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fake::Fake;

    const WIDGET: &str = "{apiVersion: example.com/v2, kind: Widget, metadata: {name: w}}";

    async fn path_of(fake: &Fake, words: &str) -> Result<String, String> {
        let words: Vec<String> = words.split(' ').map(str::to_owned).collect();
        let api: &dyn Api = fake;
        match api.target(&words, "shop").await {
            Ok(target) => Ok(target.path().to_string()),
            Err(error) => Err(error.to_string()),
        }
    }

    #[tokio::test]
    async fn kinds_are_spelled_as_for_kubectl() {
        let fake = Fake::new(WIDGET);
        for words in [
            "deploy/web",
            "deploy web",
            "Deployment/web",
            "deployments.apps/web",
            "deploy.v1.apps web",
        ] {
            let path = path_of(&fake, words).await.unwrap();
            assert_eq!(path, "/apis/apps/v1/namespaces/shop/deployments/web");
        }
        assert_eq!(path_of(&fake, "no/n1").await.unwrap(), "/api/v1/nodes/n1");
        // A group that is down hides no other.
        fake.refuse("/apis/batch", 503);
        for words in ["widget/w", "widgets.example.com/w", "Widget.example w"] {
            let path = path_of(&fake, words).await.unwrap();
            assert_eq!(path, "/apis/example.com/v2/namespaces/shop/widgets/w");
        }
    }

    #[tokio::test]
    async fn bad_arguments_are_refused() {
        let fake = Fake::default();
        for (words, expected) in [
            ("web", "expected KIND/NAME"),
            ("deploy/", "expected KIND/NAME"),
            ("deploy/a pod/b", "expected KIND/NAME"),
            ("deploy/../secrets/x", "invalid name"),
            ("pod ..", "invalid name"),
            ("widget/w", "doesn't have a resource type \"widget\""),
            ("pods.apps/p", "doesn't have a resource type"),
        ] {
            let error = path_of(&fake, words).await.unwrap_err();
            assert!(error.contains(expected), "{words}: {error}");
        }
    }
}
