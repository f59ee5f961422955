//! The `pattern` keyword: compiled at first use, and shared by all schemas that have the same one.

use std::collections::HashMap;
use std::sync::{Arc, LazyLock, Mutex, OnceLock, PoisonError, Weak};

use regex::Regex;

use crate::re2::{self, SyntaxError};

static LIVE: LazyLock<Mutex<HashMap<Arc<str>, Weak<Pattern>>>> = LazyLock::new(Mutex::default);

#[derive(Debug)]
pub(crate) struct Pattern {
    pub(crate) source: Arc<str>,
    compiled: OnceLock<Result<Regex, SyntaxError>>,
}

impl Pattern {
    pub(crate) fn shared(source: &str) -> Arc<Self> {
        let mut live = LIVE.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(pattern) = live.get(source).and_then(Weak::upgrade) {
            return pattern;
        }
        let pattern = Arc::new(Self {
            source: source.into(),
            compiled: OnceLock::new(),
        });
        live.insert(Arc::clone(&pattern.source), Arc::downgrade(&pattern));
        pattern
    }

    pub(crate) fn is_match(&self, text: &str) -> Result<bool, &SyntaxError> {
        let compiled = self.compiled.get_or_init(|| re2::compile(&self.source));
        compiled.as_ref().map(|regex| regex.is_match(text))
    }
}

impl Drop for Pattern {
    fn drop(&mut self) {
        let mut live = LIVE.lock().unwrap_or_else(PoisonError::into_inner);
        // Another thread may have replaced the entry already.
        if live
            .get(&self.source)
            .is_some_and(|entry| entry.strong_count() == 0)
        {
            live.remove(&self.source);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pattern_is_shared_while_it_is_used() {
        let source = "^shared while used$";
        let (first, second) = (Pattern::shared(source), Pattern::shared(source));
        assert!(Arc::ptr_eq(&first, &second));
        drop((first, second));
        assert!(!LIVE.lock().unwrap().contains_key(source));
    }
}
