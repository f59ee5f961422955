//! `Priority`: resolves the PriorityClass of a pod or PodGroup, allows one default class and protects the system classes.

use pintle_api::admission::{Operation, Plugin, Review};
use pintle_api::storage::lister::Lister;
use pintle_kube_types::lookup::{at, text};
use pintle_kube_types::{Object, Status};
use pintle_macros::async_trait;

/// The prefix of the built-in classes, which no other class may have.
pub(crate) const SYSTEM_PREFIX: &str = "system-";
/// The default `preemptionPolicy`.
pub(crate) const DEFAULT_POLICY: &str = "PreemptLowerPriority";

const GROUP: &str = "scheduling.k8s.io";
const CLASSES: &str = "priorityclasses";

pub(crate) struct Priority(pub(crate) Lister);

#[async_trait]
impl Plugin for Priority {
    fn handles(&self, review: &Review<'_>) -> bool {
        matches!(
            review.attributes.target(),
            ("", "pods", None) | (GROUP, CLASSES, None)
        ) || review.creates(GROUP, "podgroups")
    }

    async fn mutate(&self, review: &mut Review<'_>, pod: &mut Object) -> Result<(), Status> {
        if review.creates("", "pods") {
            return self.resolve(review, pod).await;
        }
        if review.creates(GROUP, "podgroups") {
            return self.resolve_group(review, pod).await;
        }
        // An update may omit what this plugin filled in.
        for path in [["spec", "priority"], ["spec", "preemptionPolicy"]] {
            if pod.get_path(&path).is_none()
                && let Some(kept) = review.old.and_then(|old| old.get_path(&path))
            {
                pod.set_path(&path, kept.clone());
            }
        }
        Ok(())
    }

    async fn validate(&self, review: &mut Review<'_>, new: Option<&Object>) -> Result<(), Status> {
        let ((GROUP, CLASSES, _), Some(class)) = (review.attributes.target(), new.or(review.old))
        else {
            return Ok(());
        };
        if review.operation == Operation::Delete {
            if class
                .name()
                .is_some_and(|name| name.starts_with(SYSTEM_PREFIX))
            {
                return Err(review.refuse(
                    class,
                    "this is a system priority class and cannot be deleted",
                ));
            }
        } else if is_default(class)
            && let Some(default) = self.default_class().await?
            && (review.old.is_none() || default.name() != class.name())
        {
            let name = default.name().unwrap_or_default();
            let why = format!(
                "PriorityClass {name} is already marked as default. Only one default can exist"
            );
            return Err(review.refuse(class, &why));
        }
        Ok(())
    }
}

impl Priority {
    /// Concurrent writes can leave several defaults; the lowest then applies.
    async fn default_class(&self) -> Result<Option<Object>, Status> {
        self.0.catch_up_locally().await?;
        let mut classes = Vec::new();
        for entry in self.0.list(GROUP, CLASSES, None) {
            if !entry.object_key().starts_with(SYSTEM_PREFIX) {
                classes.push(entry.object_with_version()?);
            }
        }
        Ok(classes.into_iter().filter(is_default).min_by_key(value))
    }

    /// The class that an object names, or else the default; empty without either.
    async fn class_of(&self, review: &Review<'_>, object: &Object) -> Result<Object, Status> {
        let name = text(at(object, "/spec/priorityClassName"));
        if name.is_empty() {
            return Ok(self.default_class().await?.unwrap_or_default());
        }
        let class = self.0.get_or_catch_up(GROUP, CLASSES, name).await?;
        let why = || format!("no PriorityClass with name {name} was found");
        class.ok_or_else(|| review.refuse(object, &why()))
    }

    /// Unlike in Kubernetes, a group with neither field gets no default: it has the priority of its pods.
    async fn resolve_group(&self, review: &Review<'_>, group: &mut Object) -> Result<(), Status> {
        let given = at(group, "/spec/priority").as_i64();
        if given.is_none() && text(at(group, "/spec/priorityClassName")).is_empty() {
            return Ok(());
        }
        let class = self.class_of(review, group).await?;
        let priority = value(&class);
        if let Some(given) = given
            && given != priority
        {
            let why = format!(
                "priority set in the pod group ({given}) must match the priority computed \
                 ({priority}) based on the priority class set in the spec"
            );
            return Err(review.refuse(group, &why));
        }
        assign(&class, group);
        Ok(())
    }

    async fn resolve(&self, review: &Review<'_>, pod: &mut Object) -> Result<(), Status> {
        let class = self.class_of(review, pod).await?;
        let priority = value(&class);
        let policy = class
            .str_at(&["preemptionPolicy"])
            .unwrap_or(DEFAULT_POLICY);
        let mismatch = |given: &str, computed: &str| {
            let why = format!(
                "the {given} must not be provided in pod spec; priority admission controller \
                 computed {computed} from the given PriorityClass name"
            );
            Err(review.refuse(pod, &why))
        };
        if let Some(given) = at(pod, "/spec/priority").as_i64()
            && given != priority
        {
            return mismatch(
                &format!("integer value of priority ({given})"),
                &priority.to_string(),
            );
        }
        if let Some(given) = at(pod, "/spec/preemptionPolicy").as_str()
            && given != policy
        {
            return mismatch(
                &format!("string value of PreemptionPolicy ({given})"),
                policy,
            );
        }
        assign(&class, pod);
        pod.set_path(&["spec", "preemptionPolicy"], policy.into());
        Ok(())
    }
}

fn assign(class: &Object, object: &mut Object) {
    if let Some(name) = class.name() {
        object.set_path(&["spec", "priorityClassName"], name.into());
    }
    object.set_path(&["spec", "priority"], value(class).into());
}

/// Whether a class applies to pods that name none.
pub(crate) fn is_default(class: &Object) -> bool {
    at(class, "/globalDefault").as_bool() == Some(true)
}

fn value(class: &Object) -> i64 {
    at(class, "/value").as_i64().unwrap_or(0)
}
