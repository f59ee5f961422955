//! Paged lists, and list-then-watch as a stream of changes.

use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures_util::StreamExt;
use futures_util::stream::{self, BoxStream};
use pintle_util::backoff::Backoff;
use serde::Deserialize;
use serde_json::value::RawValue;
use tokio::time::{Instant, sleep_until, timeout};

use crate::{Api, ApiError, ApiPath, ByteStream, List, Object};

const PAGE_SIZE: &str = "500";
/// The server ends a watch after this many seconds, so a longer silence means a dead connection.
const WATCH_SECONDS: u64 = 120;
const WATCH_IDLE_TIMEOUT: Duration = Duration::from_secs(WATCH_SECONDS + 15);
/// Several times the largest object that a server stores.
const MAX_EVENT_BYTES: usize = 16 << 20;
const RETRY: Backoff = Backoff::from_millis(200, 5000);
/// The status of a resourceVersion or continue token that has expired.
const GONE: u16 = 410;

#[derive(Deserialize)]
struct Page<'a> {
    #[serde(default)]
    metadata: PageMeta,
    #[serde(borrow)]
    items: Option<Vec<&'a RawValue>>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct PageMeta {
    resource_version: String,
    r#continue: String,
}

impl dyn Api + '_ {
    /// Gets all pages of a list.
    pub async fn list(&self, path: &ApiPath) -> Result<List, ApiError> {
        let first = path.clone().query("limit", PAGE_SIZE);
        let mut next = first.clone();
        let mut list = List::default();
        loop {
            let body = match self.get(&next).await {
                // As client-go's pager does, fall back on a list without pages.
                Err(error) if error.code() == Some(GONE) && !list.items.is_empty() => {
                    list.items.clear();
                    self.get(path).await?
                }
                body => body?,
            };
            let page: Page<'_> = serde_json::from_slice(&body)
                .map_err(|error| ApiError::decode(&path.path, &error))?;
            for item in page.items.unwrap_or_default() {
                let json = body.slice_ref(item.get().as_bytes());
                list.items.push(Object::new(json)?);
            }
            if page.metadata.r#continue.is_empty() {
                list.resource_version = page.metadata.resource_version;
                return Ok(list);
            }
            next = first.clone().query("continue", &page.metadata.r#continue);
        }
    }
}

/// What happened to a watched collection.
#[derive(Clone, Debug)]
pub enum Change {
    /// It was listed: these are all of its objects.
    Reset(Vec<Object>),
    /// An object was added or modified.
    Applied(Object),
    /// An object was deleted or left the selection.
    Deleted(Object),
}

/// Lists a collection and then watches it, without end.
///
/// A watch that the server ends is resumed, and one that has expired is replaced by a new list. An error
/// is a failed attempt: the next poll retries after a backoff, and the first change after it is a
/// [`Change::Reset`].
pub fn watch(
    api: Arc<dyn Api>,
    collection: ApiPath,
) -> BoxStream<'static, Result<Change, ApiError>> {
    let watcher = Watcher {
        api,
        collection,
        state: State::List,
        resource_version: String::new(),
        backoff: RETRY.first,
        not_before: Instant::now(),
    };
    let step = |mut watcher: Watcher| async move {
        let change = watcher.next().await;
        if change.is_err() {
            watcher.state = State::List;
            watcher.not_before = Instant::now() + watcher.backoff;
            watcher.backoff = RETRY.after(watcher.backoff);
        }
        Some((change, watcher))
    };
    stream::unfold(watcher, step).boxed()
}

struct Watcher {
    api: Arc<dyn Api>,
    collection: ApiPath,
    state: State,
    resource_version: String,
    backoff: Duration,
    /// The earliest time of the next request, so that a failing server is not hammered.
    not_before: Instant,
}

enum State {
    List,
    Connect,
    Read(ByteStream),
}

#[derive(Deserialize)]
struct Event<'a> {
    r#type: String,
    #[serde(borrow)]
    object: &'a RawValue,
}

#[derive(Deserialize)]
struct Failure {
    code: u16,
}

impl Watcher {
    async fn next(&mut self) -> Result<Change, ApiError> {
        loop {
            match self.advance().await {
                Ok(Some(change)) => return Ok(change),
                Ok(None) => {}
                Err(error) if error.code() == Some(GONE) && !matches!(self.state, State::List) => {
                    self.state = State::List;
                }
                Err(error) => return Err(error),
            }
        }
    }

    async fn advance(&mut self) -> Result<Option<Change>, ApiError> {
        if !matches!(self.state, State::Read(_)) && self.not_before > Instant::now() {
            sleep_until(self.not_before).await;
        }
        match &mut self.state {
            State::List => {
                let list = self.api.list(&self.collection).await?;
                self.resource_version = list.resource_version;
                self.state = State::Connect;
                Ok(Some(Change::Reset(list.items)))
            }
            State::Connect => {
                self.not_before = Instant::now() + RETRY.first;
                let path = (self.collection.clone())
                    .query("watch", "true")
                    .query("resourceVersion", &self.resource_version)
                    .query("allowWatchBookmarks", "true")
                    .query("timeoutSeconds", &WATCH_SECONDS.to_string());
                self.state = State::Read(lines(self.api.stream(&path).await?, MAX_EVENT_BYTES));
                Ok(None)
            }
            State::Read(events) => {
                if let Ok(Some(line)) = timeout(WATCH_IDLE_TIMEOUT, events.next()).await {
                    return self.event(&line?);
                }
                self.state = State::Connect;
                Ok(None)
            }
        }
    }

    fn event(&mut self, line: &Bytes) -> Result<Option<Change>, ApiError> {
        if line.trim_ascii().is_empty() {
            return Ok(None);
        }
        let event: Event<'_> = serde_json::from_slice(line)
            .map_err(|error| ApiError::decode("a watch event", &error))?;
        let json = line.slice_ref(event.object.get().as_bytes());
        if event.r#type == "ERROR" {
            let code = serde_json::from_slice(&json).map_or(500, |failure: Failure| failure.code);
            return Err(ApiError::from_response(code, &json));
        }
        let object = Object::new(json)?;
        self.resource_version
            .clone_from(&object.meta.resource_version);
        self.backoff = RETRY.first;
        Ok(match event.r#type.as_str() {
            "ADDED" | "MODIFIED" => Some(Change::Applied(object)),
            "DELETED" => Some(Change::Deleted(object)),
            _ => None,
        })
    }
}

/// Splits a stream into lines, without their `\n`. A longer line is cut to `max` bytes.
pub fn lines(bytes: ByteStream, max: usize) -> BoxStream<'static, Result<Bytes, ApiError>> {
    let step = move |state: Option<(ByteStream, Bytes)>| async move {
        let (mut chunks, mut chunk) = state?;
        let mut line = BytesMut::new();
        loop {
            let end = chunk.iter().position(|byte| *byte == b'\n');
            let kept = end.unwrap_or(chunk.len()).min(max - line.len());
            line.extend_from_slice(&chunk[..kept]);
            if let Some(end) = end {
                return Some((Ok(line.freeze()), Some((chunks, chunk.slice(end + 1..)))));
            }
            chunk = match chunks.next().await {
                Some(Ok(chunk)) => chunk,
                Some(Err(error)) => return Some((Err(error), None)),
                None if line.is_empty() => return None,
                None => return Some((Ok(line.freeze()), None)),
            };
        }
    };
    stream::unfold(Some((bytes, Bytes::new())), step).boxed()
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use proptest::prelude::*;

    use super::*;
    use crate::Resource;
    use crate::fake::Fake;

    fn pod(name: &str, app: &str) -> String {
        format!("{{apiVersion: v1, kind: Pod, metadata: {{name: {name}, labels: {{app: {app}}}}}}}")
    }

    async fn next(changes: &mut BoxStream<'static, Result<Change, ApiError>>) -> String {
        match changes.next().await.unwrap() {
            Ok(Change::Reset(objects)) => format!("reset {}", objects.len()),
            Ok(Change::Applied(object)) => format!("applied {}", object.meta.name),
            Ok(Change::Deleted(object)) => format!("deleted {}", object.meta.name),
            Err(error) => format!("error {}", error.code().unwrap()),
        }
    }

    #[tokio::test]
    async fn a_list_has_all_pages() {
        let fake = Fake::default();
        for number in 0..1001 {
            fake.apply(&pod(&format!("p{number}"), "web"));
        }
        let api: &dyn Api = &fake;
        let list = api.list(&Resource::POD.collection("")).await.unwrap();
        assert_eq!((list.items.len(), fake.requests().len()), (1001, 3));
    }

    #[tokio::test(start_paused = true)]
    async fn a_watch_resumes_relists_and_retries() {
        let fake = Fake::new(&pod("a", "web"));
        let path = Resource::POD.collection("default").labels("app=web");
        let mut changes = watch(Arc::new(fake.clone()), path);
        assert_eq!(next(&mut changes).await, "reset 1");
        fake.apply(&pod("other", "db"));
        fake.apply(&pod("b", "web"));
        assert_eq!(next(&mut changes).await, "applied b");

        fake.close_watches(false);
        fake.apply(&pod("a", "db"));
        assert_eq!(next(&mut changes).await, "deleted a");

        fake.close_watches(true);
        assert_eq!(next(&mut changes).await, "reset 1");

        fake.refuse("pods", 503);
        let start = Instant::now();
        for _ in 0..3 {
            assert_eq!(next(&mut changes).await, "error 503");
        }
        assert!(start.elapsed() >= RETRY.first * 3);
        fake.refuse("pods", 0);
        assert_eq!(next(&mut changes).await, "reset 1");
        fake.delete("Pod", "default", "b");
        assert_eq!(next(&mut changes).await, "deleted b");
    }

    proptest! {
        #[test]
        fn lines_do_not_depend_on_chunks(text in "[ab\n]{0,40}", size in 1..9_usize) {
            let chunks: Vec<_> = text.as_bytes().chunks(size).map(Bytes::copy_from_slice).map(Ok).collect();
            let found = lines(stream::iter(chunks).boxed(), 4).map(Result::unwrap).collect::<Vec<_>>();
            let expected: Vec<_> = text.lines().map(|line| &line.as_bytes()[..line.len().min(4)]).collect();
            prop_assert_eq!(found.now_or_never().unwrap(), expected);
        }
    }
}
