//! How long jemalloc keeps memory that was freed before the kernel gets it back.
//!
//! Watches nothing; changes every arena of this process. What is built in ([`OPTIONS`]) is short, for
//! a node that shall take little memory. A server among others frees and takes many megabytes a second while
//! it is written to, for which the kernel would find and clear pages anew: a seventh of its CPU time.

use std::cell::Cell;
use std::ffi::{CStr, CString};
use std::sync::LazyLock;
use std::time::{Duration, Instant};
use std::{io, ptr};

use libc::{c_uint, c_void};
use tikv_jemalloc_sys::mallctl;

/// Milliseconds that memory is kept by a process that soon needs it again.
const KEPT: isize = 60_000;
/// And by others, as it is built in.
const BUILT_IN: isize = 200;

/// jemalloc's `malloc_conf`: at most one arena per CPU, no transparent huge pages, and freed memory returns to the kernel soon.
/// The slabs of small blocks have one page instead of up to seven, all of which one lasting block would keep.
/// Threads keep their arenas. `percpu_arena` would use one for each CPU that a thread ever ran on, and prints a warning
/// unless the possible, online and allowed CPUs are the same.
/// It is a symbol and not a build setting because `cargo install` does not read the project's `.cargo/config.toml`.
// SAFETY: jemalloc declares this name as a weak `const char *` for programs to define. A reference to an array
// has the layout of that pointer, and the bytes end with a NUL.
#[unsafe(export_name = "_rjem_malloc_conf")]
#[used]
static OPTIONS: &[u8; 81] =
    b"narenas_ratio:1,dirty_decay_ms:200,muzzy_decay_ms:0,thp:never,slab_sizes:1-256:1\0";

/// Has memory that was freed kept for a minute, or given back soon. It is for processes whose allocator is
/// jemalloc.
pub fn keep_memory(keep: bool) {
    let millis = if keep { KEPT } else { BUILT_IN };
    if let Err(error) = set_all(millis) {
        tracing::debug!(%error, "failed to set the allocator's decay time");
    }
}

/// For a runtime's thread that starts or is about to sleep: it gets no cache until the process's start is over.
///
/// Much of what the start allocates stays. Caches take blocks in batches, and would spread it over a megabyte more.
pub fn update_thread_cache() {
    const START: Duration = Duration::from_secs(3);
    static FIRST_THREAD: LazyLock<Instant> = LazyLock::new(Instant::now);
    follow_start(FIRST_THREAD.elapsed() >= START);
}

fn follow_start(is_over: bool) {
    thread_local!(static HAS_CACHE: Cell<bool> = const { Cell::new(true) });
    if HAS_CACHE.replace(is_over) != is_over
        && let Err(error) = set_cache(is_over)
    {
        tracing::debug!(%error, "failed to switch the thread's allocator cache");
    }
}

/// Switches this thread's cache, and returns whether it was on.
fn set_cache(is_on: bool) -> io::Result<bool> {
    // SAFETY: jemalloc has a `bool` for this name.
    unsafe { exchange(c"thread.tcache.enabled", Some(is_on)) }
}

/// Makes this thread allocate from an arena, and returns its former one.
fn set_arena(arena: Option<c_uint>) -> io::Result<c_uint> {
    // SAFETY: jemalloc has an `unsigned` for this name.
    unsafe { exchange(c"thread.arena", arena) }
}

/// What a thread had before [`apart`]. Dropping it restores that.
struct Usual {
    has_cache: bool,
    arena: c_uint,
}

impl Usual {
    fn leave() -> io::Result<Self> {
        static ARENA: LazyLock<Option<c_uint>> = LazyLock::new(|| {
            // SAFETY: jemalloc has an `unsigned` for this name.
            unsafe { exchange(c"arenas.create", None) }.ok()
        });
        // The cache would hand out blocks of the usual arena.
        let usual = Self {
            arena: set_arena(None)?,
            has_cache: set_cache(false)?,
        };
        set_arena(*ARENA)?;
        Ok(usual)
    }
}

impl Drop for Usual {
    fn drop(&mut self) {
        if let Err(error) = set_arena(Some(self.arena)).and(set_cache(self.has_cache)) {
            tracing::debug!(%error, "failed to return to the thread's allocator arena");
        }
    }
}

/// Runs a function whose allocations stay for long, in an arena for such data. Among short-lived blocks, each of them
/// would keep a mostly free page from the kernel.
pub(crate) fn apart<T>(allocate: impl FnOnce() -> T) -> T {
    let _usual = Usual::leave()
        .inspect_err(|error| tracing::debug!(%error, "failed to switch the allocator's arena"));
    allocate()
}

/// For a thread that is about to sleep: empties its cache, and returns the pages whose decay time has passed.
///
/// jemalloc does both only during allocations, so an idle process would keep what its last burst of work freed.
pub fn release_idle_memory() {
    /// A busy thread sleeps thousands of times a second, and needs its cache.
    const INTERVAL: Duration = Duration::from_millis(100);
    thread_local!(static LAST: Cell<Option<Instant>> = const { Cell::new(None) });
    if LAST.get().is_some_and(|last| last.elapsed() < INTERVAL) {
        return;
    }
    LAST.set(Some(Instant::now()));
    if let Err(error) = release() {
        tracing::trace!(%error, "failed to release the allocator's unused memory");
    }
}

fn release() -> io::Result<()> {
    // 4096 is `MALLCTL_ARENAS_ALL`.
    command(c"thread.tcache.flush").and(command(c"arena.4096.decay"))
}

fn command(name: &CStr) -> io::Result<()> {
    // SAFETY: the name ends with a NUL, and null pointers tell jemalloc to read and write no value.
    match unsafe {
        mallctl(
            name.as_ptr(),
            ptr::null_mut(),
            ptr::null_mut(),
            ptr::null_mut(),
            0,
        )
    } {
        0 => Ok(()),
        error => Err(io::Error::from_raw_os_error(error)),
    }
}

fn set_all(millis: isize) -> io::Result<()> {
    decay("arenas", Some(millis))?;
    for arena in 0.. {
        let arena = format!("arena.{arena}");
        match decay(&arena, None) {
            // What is large goes back at once.
            Ok(0) => {}
            Ok(_) => drop(decay(&arena, Some(millis))?),
            // Nobody has used it yet: it will be a new one.
            Err(error) if error.raw_os_error() == Some(libc::EFAULT) => {}
            // There are no more.
            Err(error) if error.kind() == io::ErrorKind::NotFound => break,
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

/// `dirty_decay_ms` of jemalloc(3) for one arena, or for new ones: what it was, and what it is to be.
fn decay(arenas: &str, new: Option<isize>) -> io::Result<isize> {
    let name = CString::new(format!("{arenas}.dirty_decay_ms"))?;
    // SAFETY: jemalloc has an `ssize_t` for this name.
    unsafe { exchange(&name, new) }
}

/// Returns a value of jemalloc(3), and replaces it if there is a `new` one.
///
/// # Safety
///
/// `T` is the type that jemalloc has for the name.
unsafe fn exchange<T: Default>(name: &CStr, mut new: Option<T>) -> io::Result<T> {
    let (mut old, mut old_length) = (T::default(), size_of::<T>());
    let (new, new_length) = match &mut new {
        Some(value) => (ptr::from_mut(value).cast::<c_void>(), size_of::<T>()),
        None => (ptr::null_mut(), 0),
    };
    // SAFETY: the name ends with a NUL. Both values have its type and these lengths, and outlive the call, which copies them.
    let error = unsafe {
        let old = ptr::from_mut(&mut old).cast::<c_void>();
        mallctl(name.as_ptr(), old, &raw mut old_length, new, new_length)
    };
    match error {
        0 => Ok(old),
        error => Err(io::Error::from_raw_os_error(error)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_is_kept_for_as_long_as_it_is_said() {
        let is = |millis| {
            assert_eq!(decay("arenas", None).unwrap(), millis);
            // The first one is there from the beginning.
            assert_eq!(decay("arena.0", None).unwrap(), millis);
        };
        is(BUILT_IN);
        set_all(KEPT).unwrap();
        is(KEPT);
        set_all(BUILT_IN).unwrap();
        is(BUILT_IN);
    }

    #[test]
    fn a_worker_gets_its_cache_back_after_the_start() {
        follow_start(false);
        assert!(!set_cache(false).unwrap());
        follow_start(true);
        assert!(set_cache(true).unwrap());
    }

    #[test]
    fn lasting_data_has_one_arena_of_its_own_and_no_cache() {
        let usual = set_arena(None).unwrap();
        let observe = || (set_arena(None).unwrap(), set_cache(false).unwrap());
        let (arena, has_cache) = apart(observe);
        assert!(arena != usual && !has_cache);
        assert_eq!(apart(observe).0, arena);
        assert_eq!(observe(), (usual, true));
    }

    #[test]
    fn jemalloc_accepts_the_release_commands() {
        release().unwrap();
        assert_eq!(
            command(c"thread.unknown").unwrap_err().kind(),
            io::ErrorKind::NotFound
        );
    }
}
