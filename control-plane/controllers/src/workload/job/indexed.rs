//! The pods of an indexed Job: their completion index, and the failure counts that each passes on to its
//! replacement.

use k8s_openapi::api::batch::v1::JobSpec;
use k8s_openapi::api::core::v1::{EnvVar, EnvVarSource, ObjectFieldSelector, Pod};
use pintle_client::PodView;

const INDEX: &str = "batch.kubernetes.io/job-completion-index";
const COUNTED: &str = "batch.kubernetes.io/job-index-failure-count";
const IGNORED: &str = "batch.kubernetes.io/job-index-ignored-failure-count";
const VARIABLE: &str = "JOB_COMPLETION_INDEX";
/// The API truncates a longer `generateName`, which would cut off the index.
const MAX_PREFIX: usize = 58;

fn number(pod: &PodView, annotation: &str) -> Option<i32> {
    let text = pod.metadata.annotations.as_ref()?.get(annotation)?;
    text.parse::<i32>().ok().filter(|number| *number >= 0)
}

/// The pod's index, if the Job is indexed and has that index.
pub(super) fn index(spec: &JobSpec, pod: &PodView) -> Option<i32> {
    number(pod, INDEX)
        .filter(|index| pintle_kube_types::job::is_indexed(spec) && Some(*index) < spec.completions)
}

/// The failures of an index before one of its pods.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Failures {
    pub(super) counted: i32,
    ignored: i32,
}

impl Failures {
    pub(super) fn before(pod: &PodView) -> Self {
        Self {
            counted: number(pod, COUNTED).unwrap_or(0),
            ignored: number(pod, IGNORED).unwrap_or(0),
        }
    }

    pub(super) fn plus_one(self, ignored: bool) -> Self {
        Self {
            counted: self.counted.saturating_add((!ignored).into()),
            ignored: self.ignored.saturating_add(ignored.into()),
        }
    }

    pub(super) fn total(self) -> i32 {
        self.counted.saturating_add(self.ignored)
    }
}

/// Gives a new pod of the Job named `job` its index.
pub(super) fn assign(pod: &mut Pod, job: &str, index: i32, failures: Option<Failures>) {
    let meta = &mut pod.metadata;
    let suffix = format!("-{index}-");
    meta.generate_name = Some(format!(
        "{job:.length$}{suffix}",
        length = MAX_PREFIX - suffix.len()
    ));
    meta.labels
        .get_or_insert_default()
        .insert(INDEX.to_owned(), index.to_string());
    let annotations = meta.annotations.get_or_insert_default();
    annotations.insert(INDEX.to_owned(), index.to_string());
    if let Some(failures) = failures {
        annotations.insert(COUNTED.to_owned(), failures.counted.to_string());
        if failures.ignored > 0 {
            annotations.insert(IGNORED.to_owned(), failures.ignored.to_string());
        }
    }
    let spec = pod.spec.get_or_insert_default();
    spec.hostname = Some(format!("{job}-{index}"));
    for container in spec
        .init_containers
        .iter_mut()
        .flatten()
        .chain(&mut spec.containers)
    {
        let env = container.env.get_or_insert_default();
        if env.iter().all(|variable| variable.name != VARIABLE) {
            let field = ObjectFieldSelector {
                api_version: None,
                field_path: format!("metadata.labels['{INDEX}']"),
            };
            env.push(EnvVar {
                name: VARIABLE.to_owned(),
                value: None,
                value_from: Some(EnvVarSource {
                    field_ref: Some(field),
                    ..EnvVarSource::default()
                }),
            });
        }
    }
}
