//! Get, list and watch.
//!
//! Lists are answered from the hub's caches, once those hold everything that was
//! acknowledged before the request. Later pages and exact revisions come from the store's history
//! only if the hub's no longer covers them.

use std::sync::Arc;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use pintle_kube_types::status::Status;
use pintle_kube_types::{FieldError, FieldSelector, GroupKind, LabelSelector, Path};
use pintle_store::{RangeRequest, StoreError};
use serde::{Deserialize, Serialize};

use super::{Page, scale};
use crate::pipeline::Core;
use crate::registry::{Action, Attributes, Resource};
use crate::request::options::{ListOptions, VersionMatch, WatchOptions};
use crate::storage::hub::{Entry, Query, Snapshot, decode_entry};
use crate::storage::key;
use crate::storage::persist::store_failed;
use crate::storage::stored::Stored;
use crate::storage::value::Encoded;
use crate::storage::watch::{Filter, ObjectWatch};

/// Keys read from the store at a time while filtering.
const CHUNK: usize = 500;

/// What a continue token holds.
#[derive(Debug, Serialize, Deserialize)]
struct Continue {
    /// Format.
    v: String,
    /// Revision of the list, or [`LATEST`].
    rv: i64,
    /// First key of the page, below the scope.
    start: String,
}

const CONTINUE_FORMAT: &str = "meta.k8s.io/v1";
/// The revision in the token that replaces an expired one.
const LATEST: i64 = -1;

impl Core {
    /// Reads one object, or its `scale`.
    pub(crate) async fn get(&self, attributes: &Attributes) -> Result<Stored, Status> {
        let action = self.authorize(attributes).await?;
        if let Some(Action::Handler(handler)) = action {
            return Ok(Stored::of(&handler.get(self, attributes).await?, 0));
        }
        self.store().linearizable().await.map_err(store_failed)?;
        let current = attributes.read(&self.storage)?;
        let current = attributes.resource.served(current).await?;
        match action {
            None | Some(Action::Status | Action::Part(_)) => Ok(current.stored()),
            Some(Action::Scale(paths)) => Ok(Stored::of(
                &scale::read(attributes, paths, &current.object()?)?,
                current.revision,
            )),
            Some(_) => Err(Status::method_not_allowed()),
        }
    }

    /// Waits for the `resourceVersion` of a get, whose result must not be older.
    pub(crate) async fn await_version(
        &self,
        attributes: &Attributes,
        version: &str,
    ) -> Result<(), Status> {
        if matches!(version, "" | "0") {
            return Ok(());
        }
        self.authorize(attributes).await?;
        let revision = parse_version(version)?.unwrap_or(0);
        self.storage.wait_for(revision).await
    }

    /// Lists objects.
    pub(crate) async fn list(
        &self,
        attributes: &Attributes,
        options: &ListOptions,
    ) -> Result<Page, Status> {
        let Some(converter) = &attributes.resource.converter else {
            return self.list_unconverted(attributes, options).await;
        };
        // An invalid selector is reported after authorization.
        let late = filter(attributes, options)
            .ok()
            .filter(|it| it.served_fields.is_some());
        let Some(filter) = late else {
            let mut page = self.list_unconverted(attributes, options).await?;
            converter.serve(&mut page.items).await?;
            return Ok(page);
        };
        let unlimited = ListOptions {
            limit: 0,
            ..options.clone()
        };
        let Page {
            items: mut entries,
            revision,
            ..
        } = self.list_unconverted(attributes, &unlimited).await?;
        converter.serve(&mut entries).await?;
        entries.retain(|entry| filter.matches_served(entry));
        let filter = Filter {
            labels: None,
            ..filter
        };
        Ok(page(
            &filter,
            (Snapshot { entries, revision }, 0),
            options.limit,
        ))
    }

    pub(super) async fn list_unconverted(
        &self,
        attributes: &Attributes,
        options: &ListOptions,
    ) -> Result<Page, Status> {
        let action = self
            .authorize_selection(attributes, &options.field_selector)
            .await?;
        check_version_match(options, false)?;
        let filter = filter(attributes, options)?;
        if let Some(Action::Handler(handler)) = action {
            handler.check_list(options)?;
            let (prefix, revision) = (&attributes.resource.prefix, self.hub().revision());
            let objects = handler.select(self, attributes, &filter).await?;
            let entries = objects.iter().map(|object| {
                let key = key::object(
                    prefix,
                    object.namespace(),
                    object.name().unwrap_or_default(),
                );
                Arc::new(Entry::new(
                    key,
                    prefix.len(),
                    Encoded::encode(object),
                    revision,
                ))
            });
            return Ok(Page {
                items: entries.filter(|entry| filter.matches(entry)).collect(),
                revision,
                continue_token: None,
                remaining: None,
            });
        }
        let mut start = String::new();
        let version = if options.continue_token.is_empty() {
            parse_version(&options.resource_version)?
        } else {
            let token = decode_continue(&options.continue_token)?;
            if let Ok(revision) = u64::try_from(token.rv) {
                return self
                    .list_at(&filter, revision, &token.start, options.limit)
                    .await;
            }
            start = token.start;
            None
        };
        // A stale cache would hide an object whose deletion has just begun.
        match version.filter(|_| !filter.terminating_only) {
            Some(revision) if revision > 0 && options.version_match == VersionMatch::Exact => {
                return self.list_at(&filter, revision, "", options.limit).await;
            }
            Some(revision) => self.storage.wait_for(revision).await?,
            None => {
                let revision = self.store().linearizable().await.map_err(store_failed)?;
                self.storage.wait_for(revision).await?;
            }
        }
        let cache = self.hub().resource(&attributes.resource.prefix);
        let selected = cache.select(&query(&filter, &start, options.limit));
        Ok(page(&filter, selected, options.limit))
    }

    /// Lists at a past revision.
    async fn list_at(
        &self,
        filter: &Filter,
        revision: u64,
        start: &str,
        limit: usize,
    ) -> Result<Page, Status> {
        // Another server may have served the previous page.
        self.storage.wait_for(revision).await?;
        let cache = self.hub().resource(&filter.scope[..filter.prefix]);
        let Some(selected) = cache.select_at(&query(filter, start, limit), revision) else {
            return self.list_store(filter, revision, start, limit).await;
        };
        // A revision expires when the store compacts it, so that all servers agree.
        let probe = RangeRequest {
            revision: Some(revision),
            keys_only: true,
            ..RangeRequest::key(filter.scope.clone())
        };
        let probed = self.store().range(&probe).await;
        probed.map_err(|error| range_failed(error, start))?;
        Ok(page(filter, selected, limit))
    }

    /// Lists from the store's history.
    async fn list_store(
        &self,
        filter: &Filter,
        revision: u64,
        start: &str,
        limit: usize,
    ) -> Result<Page, Status> {
        let end = pintle_store::prefix_end(filter.scope.as_bytes());
        let mut next = format!("{}{start}", filter.scope).into_bytes();
        let mut items = Vec::new();
        loop {
            let response = self
                .store()
                .range(&RangeRequest {
                    start: next.clone().into(),
                    end: end.clone(),
                    revision: Some(revision),
                    limit: CHUNK,
                    keys_only: self.hub().may_be_cold(filter.scope.as_bytes()),
                    ..RangeRequest::default()
                })
                .await
                .map_err(|error| range_failed(error, start))?;
            let mut remaining = response.count;
            for mut kv in response.kvs {
                let filled = self.hub().fill(&mut kv, revision).await;
                filled.map_err(|error| range_failed(error, start))?;
                let decrypted = self.config.keyring.decrypt(&mut kv);
                decrypted.map_err(Status::internal_error)?;
                next = kv.key.to_vec();
                next.push(0);
                remaining = remaining.saturating_sub(1);
                let Some(entry) = decode_entry(kv.key, kv.value, kv.mod_revision) else {
                    continue;
                };
                if !filter.matches(&entry) {
                    continue;
                }
                let entry = Arc::new(self.hub().without_data(entry, revision));
                items.push(entry.clone());
                if limit > 0 && items.len() == limit {
                    let more = remaining > 0;
                    return Ok(Page {
                        items,
                        revision,
                        continue_token: more.then(|| {
                            encode_continue(
                                revision.cast_signed(),
                                &start_after(&entry, &filter.scope),
                            )
                        }),
                        remaining: (more && unselective(filter)).then_some(remaining),
                    });
                }
            }
            if !response.more {
                return Ok(Page {
                    items,
                    revision,
                    continue_token: None,
                    remaining: None,
                });
            }
        }
    }

    /// Starts a watch.
    pub(crate) async fn watch(
        &self,
        attributes: &Attributes,
        options: &WatchOptions,
    ) -> Result<ObjectWatch, Status> {
        self.authorize_selection(attributes, &options.list.field_selector)
            .await?;
        if options.send_initial_events.is_some() {
            check_initial_events(options)?;
        } else {
            check_version_match(&options.list, true)?;
        }
        let filter = filter(attributes, &options.list)?;
        let version = parse_version(&options.list.resource_version)?;
        let cache = self.hub().resource(&attributes.resource.prefix);
        let initial = match options.send_initial_events {
            Some(wanted) => wanted,
            None => version.is_none_or(|version| version == 0),
        };
        if initial {
            let revision = match version {
                Some(revision) => revision,
                None => self.store().linearizable().await.map_err(store_failed)?,
            };
            self.storage.wait_for(revision).await?;
            let mark_end = options.send_initial_events == Some(true) && options.allow_bookmarks;
            return Ok(ObjectWatch::with_initial(
                &self.storage,
                filter,
                cache.cursor(),
                mark_end,
            ));
        }
        let Some(after) = version.filter(|version| *version > 0) else {
            if version.is_none() {
                self.storage.catch_up().await?;
            }
            return Ok(ObjectWatch::new(&self.storage, filter, cache.cursor()));
        };
        let mut cursor = cache.cursor();
        cursor.seek(after);
        Ok(ObjectWatch::new(&self.storage, filter, cursor))
    }
}

/// The failure of a page that begins at `start`.
fn range_failed(error: StoreError, start: &str) -> Status {
    match error {
        StoreError::Compacted { .. } if !start.is_empty() => Status {
            continue_token: Some(encode_continue(LATEST, start).into()),
            ..Status::expired(
                "The provided continue parameter is too old to display a consistent list result. You can \
                 start a new list without the continue parameter, or use the continue token in this response \
                 to retrieve the remainder of the results. Continuing with the provided token results in an \
                 inconsistent list - objects that were created, modified, or deleted between the time the \
                 first chunk was returned and now may show up in the list.",
            )
        },
        StoreError::Compacted { .. } => {
            Status::expired("The resourceVersion for the provided list is too old.")
        }
        other => store_failed(other),
    }
}

/// The candidates of a page; without selectors, they are the page.
fn query<'a>(filter: &'a Filter, start: &'a str, limit: usize) -> Query<'a> {
    let mut query = filter.query(start);
    if limit > 0 && unselective(filter) {
        query.limit = limit;
    }
    query
}

/// The first `limit` matches among the candidates, after which `remaining` more were counted.
fn page(filter: &Filter, (snapshot, remaining): (Snapshot, usize), limit: usize) -> Page {
    let candidates = snapshot.entries.into_iter();
    let mut matching = candidates.filter(|entry| filter.matches(entry));
    let limit = if limit == 0 { usize::MAX } else { limit };
    let items: Vec<Arc<Entry>> = matching.by_ref().take(limit).collect();
    let more = remaining > 0 || matching.next().is_some();
    let continue_token = items.last().filter(|_| more).map(|last| {
        encode_continue(
            snapshot.revision.cast_signed(),
            &start_after(last, &filter.scope),
        )
    });
    Page {
        items,
        revision: snapshot.revision,
        remaining: (remaining > 0).then_some(remaining as u64),
        continue_token,
    }
}

fn unselective(filter: &Filter) -> bool {
    filter.labels.is_none() && filter.fields.is_none()
}

/// What a list or watch selects.
pub(super) fn filter(attributes: &Attributes, options: &ListOptions) -> Result<Filter, Status> {
    let resource = &attributes.resource;
    let labels = LabelSelector::parse(&options.label_selector)
        .map_err(|error| Status::bad_request(error.to_string()))?;
    let fields = FieldSelector::parse(&options.field_selector)
        .map_err(|error| Status::bad_request(error.to_string()))?;
    for term in &fields.terms {
        check_field(resource, &term.field)?;
    }
    let mut scope = key::scope(&resource.prefix, attributes.namespace.as_deref());
    // One object by name: a watch of it, or a list that selects just it.
    let name = match &attributes.name {
        Some(name) => Some(name.as_str()),
        None => fields.required("metadata.name"),
    };
    let single = name.filter(|_| !resource.namespaced || attributes.namespace.is_some());
    let exact = single.map(str::to_owned);
    if let Some(name) = &exact {
        scope.push_str(name);
    }
    let is_late = resource.evolution().is_some()
        && fields
            .terms
            .iter()
            .any(|term| !term.field.starts_with("metadata."));
    let fields = (!fields.is_everything()).then_some(fields);
    let (fields, served_fields) = if is_late {
        (None, fields)
    } else {
        (fields, None)
    };
    Ok(Filter {
        prefix: resource.prefix.len(),
        selectable: resource.fields.clone(),
        converter: resource.converter.clone(),
        retired: resource.retired.clone(),
        scope,
        exact: exact.is_some(),
        terminating_only: options.terminating_only && exact.is_some(),
        labels: (!labels.is_everything()).then_some(labels),
        fields,
        served_fields,
    })
}

fn check_field(resource: &Resource, field: &str) -> Result<(), Status> {
    if field == "metadata.name"
        || (field == "metadata.namespace" && (resource.namespaced || !resource.is_custom()))
        || resource.fields.iter().any(|known| known.name == field)
    {
        return Ok(());
    }
    // Kinds with selectable fields of their own convert them with this message, others with
    // the general one.
    Err(Status::bad_request(
        if resource.fields.is_empty() && !resource.is_custom() {
            format!(
                "{field:?} is not a known field selector: only \"metadata.name\", \"metadata.namespace\""
            )
        } else {
            format!("field label not supported: {field}")
        },
    ))
}

fn parse_version(text: &str) -> Result<Option<u64>, Status> {
    if text.is_empty() {
        return Ok(None);
    }
    match text.parse() {
        Ok(revision) => Ok(Some(revision)),
        Err(_) => Err(Status::bad_request(format!(
            "resourceVersion: Invalid value: {text:?}: strconv.ParseUint: parsing {text:?}: invalid syntax"
        ))),
    }
}

fn check_version_match(options: &ListOptions, watch: bool) -> Result<(), Status> {
    let why = match options.version_match {
        VersionMatch::Unset => {
            if !options.continue_token.is_empty()
                && !options.resource_version.is_empty()
                && options.resource_version != "0"
            {
                return Err(Status::bad_request(
                    "specifying resource version is not allowed when using continue",
                ));
            }
            return Ok(());
        }
        _ if watch => "resourceVersionMatch is forbidden for watch",
        _ if options.resource_version.is_empty() => {
            "resourceVersionMatch is forbidden unless resourceVersion is provided"
        }
        _ if !options.continue_token.is_empty() => {
            "resourceVersionMatch is forbidden when continue is provided"
        }
        VersionMatch::Exact if options.resource_version == "0" => {
            "resourceVersionMatch \"exact\" is forbidden for resourceVersion \"0\""
        }
        _ => return Ok(()),
    };
    Err(invalid_options("resourceVersionMatch", why))
}

fn check_initial_events(options: &WatchOptions) -> Result<(), Status> {
    if options.list.version_match != VersionMatch::NotOlderThan {
        return Err(invalid_options(
            "resourceVersionMatch",
            "sendInitialEvents requires setting resourceVersionMatch to NotOlderThan",
        ));
    }
    Ok(())
}

fn invalid_options(field: &str, why: &str) -> Status {
    Status::invalid(
        &GroupKind::new("meta.k8s.io", "ListOptions"),
        "",
        &pintle_kube_types::ErrorList(vec![FieldError::forbidden(&Path::new(field), why)]),
    )
}

/// The first key after an entry, below the scope of the list.
fn start_after(entry: &Entry, scope: &str) -> String {
    let key = String::from_utf8_lossy(entry.store_key());
    format!("{}\0", key.strip_prefix(scope).unwrap_or_default())
}

fn encode_continue(revision: i64, start: &str) -> String {
    let token = Continue {
        v: CONTINUE_FORMAT.to_owned(),
        rv: revision,
        start: start.to_owned(),
    };
    // A struct of two strings and a number always encodes.
    URL_SAFE_NO_PAD.encode(serde_json::to_vec(&token).unwrap_or_default())
}

fn decode_continue(text: &str) -> Result<Continue, Status> {
    let refused = |why: String| Status::bad_request(format!("continue key is not valid: {why}"));
    let bytes = URL_SAFE_NO_PAD
        .decode(text)
        .map_err(|error| refused(error.to_string()))?;
    let token: Continue =
        serde_json::from_slice(&bytes).map_err(|error| refused(error.to_string()))?;
    if token.v != CONTINUE_FORMAT {
        return Err(refused(format!(
            "server does not recognize this encoded version {:?}",
            token.v
        )));
    }
    if token.rv == 0 {
        return Err(refused(
            "incorrect encoded start resourceVersion (version meta.k8s.io/v1)".to_owned(),
        ));
    }
    Ok(token)
}
