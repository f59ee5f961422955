//! The verdict of each object of some kinds, for the lists of `pintle ui`.

use std::collections::BTreeMap;

use jiff::Timestamp;
use pintle_rest::{Api, Resource};
use serde::Serialize;

use super::document::Document;
use super::inquiry::{Inquiry, Need};
use super::{Code, Severity, Verdict, survey};

/// The kinds that are judged.
const KINDS: [Resource; 10] = [
    Resource::NODE,
    Resource::SERVICE,
    Resource::DEPLOYMENT,
    Resource::STATEFUL_SET,
    Resource::DAEMON_SET,
    Resource::REPLICA_SET,
    Resource::REPLICATION_CONTROLLER,
    Resource::CRON_JOB,
    Resource::JOB,
    Resource::POD,
];

/// An object's verdict.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct Judgment {
    /// The same as that of [`why`](super::why).
    pub verdict: Verdict,
    /// The first cause that is not a note.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub code: Option<Code>,
}

/// Judges the Services, workloads and pods of a namespace. An empty one means all, and the nodes too. The keys are
/// UIDs; objects that cannot be listed are left out.
pub async fn verdicts(
    api: &dyn Api,
    namespace: &str,
    now: Timestamp,
) -> BTreeMap<String, Judgment> {
    let mut kinds = KINDS.to_vec();
    kinds.retain(|it| it.namespaced || namespace.is_empty());
    let listed = [&kinds[..], &[Resource::ENDPOINT_SLICE, Resource::EVENT]].concat();
    let (catalog, _) = survey::load(api, namespace, &listed).await;
    let mut inquiry = Inquiry::with_catalog(api, now, catalog);
    inquiry.is_brief = true;
    let mut all = BTreeMap::new();
    for resource in &kinds {
        let path = resource.collection(namespace);
        let objects = inquiry
            .list(resource, &path, Need::Verdict)
            .await
            .unwrap_or_default();
        if *resource == Resource::NODE {
            survey::ping(&mut inquiry, &objects).await;
        }
        for object in objects.iter() {
            let document = Document::new(resource, object.clone());
            let gaps = inquiry.gaps;
            let mut causes = inquiry.follow(&document).await;
            causes.retain(|it| it.severity != Severity::Note);
            let worst = causes.iter().min_by_key(|it| it.severity);
            let verdict = match Verdict::of(worst.map(|it| it.severity), &[]) {
                Verdict::Healthy | Verdict::Progressing if inquiry.gaps > gaps => Verdict::Unknown,
                verdict => verdict,
            };
            let code = worst.map(|it| it.code);
            all.insert(document.object.meta.uid, Judgment { verdict, code });
        }
    }
    all
}
