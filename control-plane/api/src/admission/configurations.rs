//! The objects of an admission configuration kind in compiled form, compiled once per revision.

use std::collections::HashMap;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use pintle_kube_types::Object;

use crate::storage::hub::ResourceCache;
use crate::storage::lister::Lister;

/// The API group of webhook configurations, policies and bindings.
pub const GROUP: &str = "admissionregistration.k8s.io";

/// The compiled objects of one resource. They are compiled by the first request after a change.
pub struct Configurations<T> {
    cache: Arc<ResourceCache>,
    compile: Box<dyn Fn(&Object) -> T + Send + Sync>,
    state: Mutex<State<T>>,
}

struct State<T> {
    last_change: Option<u64>,
    by_key: HashMap<Bytes, (u64, Arc<T>)>,
    sorted: Arc<[Arc<T>]>,
}

impl<T> Configurations<T> {
    /// Follows a cluster-scoped resource of `admissionregistration.k8s.io`.
    pub fn new(
        lister: &Lister,
        plural: &str,
        compile: impl Fn(&Object) -> T + Send + Sync + 'static,
    ) -> Self {
        Self {
            cache: lister.cache(GROUP, plural),
            compile: Box::new(compile),
            state: Mutex::new(State {
                last_change: None,
                by_key: HashMap::new(),
                sorted: Arc::new([]),
            }),
        }
    }

    /// The objects in the watch cache, sorted by name. Two lock acquisitions while none has changed.
    pub fn current(&self) -> Arc<[Arc<T>]> {
        let mut state = self.state.lock();
        let last_change = Some(self.cache.last_change());
        if state.last_change != last_change {
            let (mut by_key, mut sorted) = (HashMap::new(), Vec::new());
            for entry in self.cache.snapshot("").entries {
                let compiled = match state.by_key.get(entry.store_key()) {
                    Some((revision, known)) if *revision == entry.revision() => known.clone(),
                    _ => match entry.object_with_version() {
                        Ok(object) => Arc::new((self.compile)(&object)),
                        Err(status) => {
                            tracing::error!(key = entry.object_key(), %status, "failed to decode a stored object");
                            continue;
                        }
                    },
                };
                sorted.push(compiled.clone());
                by_key.insert(entry.store_key().clone(), (entry.revision(), compiled));
            }
            *state = State {
                last_change,
                by_key,
                sorted: sorted.into(),
            };
        }
        state.sorted.clone()
    }
}
