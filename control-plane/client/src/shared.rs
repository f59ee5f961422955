//! Interning of decoded JSON values, so that the pods of a template, and the revisions of a pod, have one copy of
//! what they have in common. A value that is known is not decoded again, and it is freed with its last user.

use std::any::{Any, TypeId};
use std::collections::HashMap;
use std::hash::{BuildHasher, Hash, Hasher, RandomState};
use std::ops::Deref;
use std::sync::{Arc, LazyLock, Weak};

use parking_lot::Mutex;
use serde::de::{DeserializeOwned, Error as _};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::value::RawValue;

/// A randomly keyed hash of a type and a text. At this width it stands in for the text, which is not kept.
type Digest = [u64; 2];

type Erased = dyn Any + Send + Sync;

/// The capacity that the table keeps when it is empty.
const IDLE_CAPACITY: usize = 256;

/// The values in use. None may be dropped under this lock.
static TABLE: LazyLock<Mutex<HashMap<Digest, Weak<Erased>>>> = LazyLock::new(Mutex::default);

fn digest(type_: TypeId, text: &str) -> Digest {
    static KEY: LazyLock<RandomState> = LazyLock::new(RandomState::new);
    let mut hasher = KEY.build_hasher();
    type_.hash(&mut hasher);
    hasher.write(text.as_bytes());
    let first = hasher.finish();
    hasher.write_u8(0xff);
    [first, hasher.finish()]
}

fn find(digest: Digest) -> Option<Arc<Erased>> {
    TABLE.lock().get(&digest)?.upgrade()
}

/// The registration of a value in the table.
struct Registration(Digest);

impl Drop for Registration {
    fn drop(&mut self) {
        let mut table = TABLE.lock();
        // Another thread may have registered a successor meanwhile.
        if table.get(&self.0).is_some_and(|it| it.strong_count() == 0) {
            table.remove(&self.0);
        }
        if table.capacity() > IDLE_CAPACITY.max(8 * table.len()) {
            let wanted = 2 * table.len();
            table.shrink_to(wanted);
        }
    }
}

struct Node<T> {
    value: Option<T>,
    _registration: Registration,
}

/// An `Option<T>` that is shared with all others that were decoded from the same JSON text. Decode it from a borrowed
/// text, such as with [`serde_json::from_str`].
pub struct Shared<T>(Option<Arc<Node<T>>>);

impl<T: DeserializeOwned + Clone + Send + Sync + 'static> Shared<T> {
    fn intern(text: &str) -> serde_json::Result<Self> {
        if text == "null" {
            return Ok(Self(None));
        }
        let digest = digest(TypeId::of::<T>(), text);
        if let Some(known) = find(digest).and_then(|it| it.downcast().ok()) {
            return Ok(Self(Some(known)));
        }
        let node = Arc::new(Node {
            // A decoded `Vec` has spare capacity, and a clone has none.
            value: Some(T::clone(&serde_json::from_str(text)?)),
            _registration: Registration(digest),
        });
        let weak: Weak<Node<T>> = Arc::downgrade(&node);
        TABLE.lock().insert(digest, weak);
        Ok(Self(Some(node)))
    }
}

impl<'de, T: DeserializeOwned + Clone + Send + Sync + 'static> Deserialize<'de> for Shared<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = <&RawValue>::deserialize(deserializer)?;
        Self::intern(text.get()).map_err(D::Error::custom)
    }
}

impl<T: Serialize> Serialize for Shared<T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        Serialize::serialize(&**self, serializer)
    }
}

impl<T> Deref for Shared<T> {
    type Target = Option<T>;

    fn deref(&self) -> &Option<T> {
        match &self.0 {
            Some(node) => &node.value,
            None => &None,
        }
    }
}

impl<T> Default for Shared<T> {
    fn default() -> Self {
        Self(None)
    }
}

impl<T> Clone for Shared<T> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

impl<T: PartialEq> PartialEq for Shared<T> {
    fn eq(&self, other: &Self) -> bool {
        let (ours, theirs): (&Option<T>, &Option<T>) = (self, other);
        std::ptr::eq(ours, theirs) || ours == theirs
    }
}

impl<T: std::fmt::Debug> std::fmt::Debug for Shared<T> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        std::fmt::Debug::fmt(&**self, f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn numbers(text: &str) -> Shared<Vec<u32>> {
        serde_json::from_str(text).unwrap()
    }

    #[test]
    fn a_value_is_shared_until_its_last_user_frees_it() {
        let (first, second, other) = (numbers("[1]"), numbers("[1]"), numbers("[2]"));
        assert!(std::ptr::eq::<Option<_>>(
            &raw const *first,
            &raw const *second
        ));
        assert_eq!(other.as_ref().map(Vec::capacity), Some(1));
        assert_ne!(first, other);
        assert_eq!(first, numbers("[ 1 ]"));
        assert!(numbers("null").is_none());
        let bytes: Shared<Vec<u8>> = serde_json::from_str("[1]").unwrap();
        assert_eq!(*bytes, Some(vec![1]));
        serde_json::from_str::<Shared<String>>("[1]").unwrap_err();

        let key = digest(TypeId::of::<Vec<u32>>(), "[1]");
        drop(first);
        assert!(TABLE.lock().contains_key(&key));
        drop(second);
        assert!(!TABLE.lock().contains_key(&key));

        let many: Vec<_> = (0..20_000).map(|it| numbers(&format!("[{it}]"))).collect();
        assert!(TABLE.lock().capacity() >= many.len());
        drop(many);
        assert!(TABLE.lock().capacity() < 5000);
    }

    #[test]
    fn threads_that_free_and_intern_one_value_leave_nothing_behind() {
        std::thread::scope(|scope| {
            for _ in 0..4 {
                scope.spawn(|| {
                    (0..2000).for_each(|_| assert_eq!(*numbers("[7,7]"), Some(vec![7, 7])));
                });
            }
        });
        let key = digest(TypeId::of::<Vec<u32>>(), "[7,7]");
        assert!(!TABLE.lock().contains_key(&key));
    }
}
