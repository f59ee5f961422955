//! One-time tokens, and the session credentials that they are exchanged for.
//!
//! Both travel as bearer tokens. A cookie would be sent to every other port of the host, so the page keeps its
//! credential in `localStorage`, which is per origin and outlives a reload.

use std::sync::Arc;

use aws_lc_rs::constant_time::verify_slices_are_equal;
use axum::Json;
use axum::extract::{Request, State};
use axum::middleware::Next;
use axum::response::Response;
use http::{HeaderMap, StatusCode, header};
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::Error;
use crate::response::Failure;

/// A browser opens six connections to a host and queues further requests in silence. Streams leave one free.
pub(crate) const MAX_STREAMS: usize = 5;

const USED: &str =
    "This link has already been used. Open the newest link in the terminal that runs pintle ui.";
const UNKNOWN: &str =
    "This browser is not signed in. Open the link in the terminal that runs pintle ui.";

pub(crate) struct Sessions {
    tokens: Mutex<Tokens>,
    announce: Box<dyn Fn(&str) + Send + Sync>,
}

/// Grows by one entry per link that was printed and opened.
struct Tokens {
    unused: Option<String>,
    used: Vec<String>,
    sessions: Vec<(String, Session)>,
}

/// One signed-in browser.
#[derive(Clone)]
pub(crate) struct Session {
    streams: Arc<Semaphore>,
}

impl Sessions {
    /// Returns the first token too. `announce` receives the later ones.
    pub(crate) fn new(
        announce: impl Fn(&str) + Send + Sync + 'static,
    ) -> Result<(Self, String), Error> {
        let token = random()?;
        let tokens = Mutex::new(Tokens {
            unused: Some(token.clone()),
            used: Vec::new(),
            sessions: Vec::new(),
        });
        let announce = Box::new(announce);
        Ok((Self { tokens, announce }, token))
    }

    /// A used token has another one announced, unless one is still unused.
    fn exchange(&self, token: &str) -> Result<String, Failure> {
        let fresh = random()
            .map_err(|error| Failure::new(StatusCode::INTERNAL_SERVER_ERROR, error.to_string()))?;
        let mut tokens = self.tokens.lock();
        if let Some(token) = tokens.unused.take_if(|it| is_same(it, token)) {
            let streams = Arc::new(Semaphore::new(MAX_STREAMS));
            tokens.used.push(token);
            tokens.sessions.push((fresh.clone(), Session { streams }));
            return Ok(fresh);
        }
        if !tokens.used.iter().any(|it| is_same(it, token)) {
            return Err(Failure::new(StatusCode::UNAUTHORIZED, UNKNOWN));
        }
        if tokens.unused.is_none() {
            tokens.unused = Some(fresh.clone());
            drop(tokens);
            (self.announce)(&fresh);
        }
        Err(Failure::new(StatusCode::UNAUTHORIZED, USED))
    }

    fn find(&self, credential: &str) -> Option<Session> {
        let tokens = self.tokens.lock();
        let mut sessions = tokens.sessions.iter();
        let (_, session) = sessions.find(|(it, _)| is_same(it, credential))?;
        Some(session.clone())
    }
}

impl Session {
    /// To be held while a stream is open.
    pub(crate) fn reserve_stream(self) -> Result<OwnedSemaphorePermit, Failure> {
        self.streams.try_acquire_owned().map_err(|_exhausted| {
            Failure::new(
                StatusCode::TOO_MANY_REQUESTS,
                "Too many windows of this page are visible. Close or hide one.",
            )
        })
    }
}

/// `GET /api/session`: exchanges a one-time token.
pub(crate) async fn sign_in(
    State(sessions): State<Arc<Sessions>>,
    headers: HeaderMap,
) -> Result<Json<Value>, Failure> {
    let credential = sessions.exchange(bearer(&headers))?;
    Ok(Json(json!({ "credential": credential })))
}

/// Admits requests that carry a session credential, and adds their [`Session`].
pub(crate) async fn authenticate(
    State(sessions): State<Arc<Sessions>>,
    mut request: Request,
    next: Next,
) -> Result<Response, Failure> {
    let session = sessions.find(bearer(request.headers()));
    let session = session.ok_or_else(|| Failure::new(StatusCode::UNAUTHORIZED, UNKNOWN))?;
    request.extensions_mut().insert(session);
    Ok(next.run(request).await)
}

fn bearer(headers: &HeaderMap) -> &str {
    let value = headers.get(header::AUTHORIZATION);
    value
        .and_then(|value| value.to_str().ok()?.strip_prefix("Bearer "))
        .unwrap_or_default()
}

fn random() -> Result<String, Error> {
    let mut bytes = [0; 16];
    aws_lc_rs::rand::fill(&mut bytes).map_err(|_unspecified| Error::Random)?;
    Ok(hex::encode(bytes))
}

fn is_same(a: &str, b: &str) -> bool {
    verify_slices_are_equal(a.as_bytes(), b.as_bytes()).is_ok()
}
