//! Compresses Events in memory once there are many. Each started pod leaves four for an hour, and together they are as
//! large as the pod, but few are ever read. They are so alike that a dictionary leaves under a third of each.

use std::borrow::Cow;
use std::cell::RefCell;
use std::io;

use parking_lot::Mutex;
use zstd::bulk::{Compressor, Decompressor};

use super::Entry;
use crate::storage::value::Encoded;

const EVENTS: &[u8] = b"/registry/events/";
/// With fewer Events, zstd's code and state would take a good part of what they save.
pub(super) const MIN_OBJECTS: usize = 4096;
/// A longer value is not a usual Event, and would hold the cache's lock for longer.
const MAX_BYTES: usize = 4096;
const LEVEL: i32 = 1;

/// What the Events of the scheduler and of a node have in common. Nothing that is stored depends on it.
const DICTIONARY: &str = concat!(
    r#""f:source":{"f:component":{}},"f:type":{}},"manager":"kube-scheduler","operation":"Update","time":""#,
    r#"Z","message":"Successfully assigned default/ to ","reason":"Scheduled","#,
    r#""reportingComponent":"default-scheduler","reportingInstance":"","source":{"component":"default-scheduler"},"#,
    r#""type":"Warning"}"message":"Container created","reason":"Created","#,
    r#""message":"Container started","reason":"Started","#,
    r#"{"kind":"Event","apiVersion":"v1","metadata":{"managedFields":[{"apiVersion":"v1","fieldsType":"FieldsV1","#,
    r#""fieldsV1":{"f:count":{},"f:firstTimestamp":{},"f:involvedObject":{},"f:lastTimestamp":{},"f:message":{},"#,
    r#""f:reason":{},"f:reportingComponent":{},"f:reportingInstance":{},"f:source":{"f:component":{},"f:host":{}},"#,
    r#""f:type":{}},"manager":"kubelet","operation":"Update","time":"Z"}],"creationTimestamp":"Z","name":"","#,
    r#""namespace":"default","uid":""},"count":1,"firstTimestamp":"Z","involvedObject":{"apiVersion":"v1","#,
    r#""fieldPath":"spec.containers{}","kind":"Pod","name":"","namespace":"default","resourceVersion":"","uid":""},"#,
    r#""lastTimestamp":"Z","message":"Container image \"\" already present on machine","reason":"Pulled","#,
    r#""reportingComponent":"kubelet","reportingInstance":"","source":{"component":"kubelet","host":""},"#,
    r#""type":"Normal"}"#,
);

/// An entry's value in memory.
#[derive(Debug, Clone)]
pub(super) enum Resident {
    Plain(Encoded),
    Packed { frame: Box<[u8]>, len: usize },
}

impl Resident {
    /// The length without compression. Limits count this one, so they do not depend on which Events were compressed.
    pub(super) fn len(&self) -> usize {
        match self {
            Self::Plain(value) => value.len(),
            Self::Packed { len, .. } => *len,
        }
    }

    pub(super) fn get(&self) -> Cow<'_, Encoded> {
        match self {
            Self::Plain(value) => Cow::Borrowed(value),
            Self::Packed { frame, len } => Cow::Owned(
                decompress(frame, *len).expect("this process compressed the value that it had"),
            ),
        }
    }
}

impl Entry {
    /// Compresses an Event, if its resource has this many `objects`. One that does not shrink stays as it is.
    pub(super) fn pack(&mut self, objects: usize) {
        if objects >= MIN_OBJECTS
            && self.key.starts_with(EVENTS)
            && let Resident::Plain(value) = &self.value
            && value.len() <= MAX_BYTES
            && let Ok(frame) = compress(&value.stored())
            && frame.len() < value.len()
        {
            let len = value.len();
            self.value = Resident::Packed { frame, len };
        }
    }
}

fn compress(value: &[u8]) -> io::Result<Box<[u8]>> {
    static COMPRESSOR: Mutex<Option<Compressor<'static>>> = Mutex::new(None);
    let mut slot = COMPRESSOR.lock();
    let compressor = match &mut *slot {
        Some(compressor) => compressor,
        None => slot.insert(Compressor::with_dictionary(LEVEL, DICTIONARY.as_bytes())?),
    };
    // A copy, because an allocation that shrinks in place leaves its size class too large.
    Ok(compressor.compress(value)?.as_slice().into())
}

fn decompress(frame: &[u8], len: usize) -> io::Result<Encoded> {
    thread_local! {
        static DECOMPRESSOR: RefCell<Option<Decompressor<'static>>> = const { RefCell::new(None) };
    }
    let value = DECOMPRESSOR.with_borrow_mut(|slot| {
        let decompressor = match slot {
            Some(decompressor) => decompressor,
            None => slot.insert(Decompressor::with_dictionary(DICTIONARY.as_bytes())?),
        };
        decompressor.decompress(frame, len)
    })?;
    Encoded::from_stored(value.into()).map_err(io::Error::other)
}

#[cfg(test)]
mod tests;
