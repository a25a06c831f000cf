//! Runs work in parallel. The only other code that starts threads for this is `read_cluster`, which
//! has to keep images open in the meantime.

use crate::base::reading::{Failure, Origin};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Mutex, PoisonError};
use std::thread;

/// How many nodes, storages or programs are queried in parallel.
pub const AT_ONCE: usize = 32;

/// Runs `work` on each item, `at_once` at a time, and returns the results in input order. A panic
/// fails only its own item. If no thread can be started, the calling thread does all the work.
pub fn for_each<T: Send, R: Send>(
    items: impl IntoIterator<Item = T>,
    at_once: usize,
    work: impl Fn(T) -> R + Sync,
) -> Vec<Result<R, Failure>> {
    let items: Vec<T> = items.into_iter().collect();
    let workers = at_once.min(items.len()).saturating_sub(1);
    let results: Mutex<Vec<_>> = Mutex::new(items.iter().map(|_| Err(panicked())).collect());
    let queue = Mutex::new(items.into_iter().enumerate());
    let next = || queue.lock().unwrap_or_else(PoisonError::into_inner).next();
    let run = || {
        while let Some((index, item)) = next() {
            if let Ok(result) = catch_unwind(AssertUnwindSafe(|| work(item))) {
                results.lock().unwrap_or_else(PoisonError::into_inner)[index] = Ok(result);
            }
        }
    };
    thread::scope(|scope| {
        let mut threads = (0..workers).map(|_| thread::Builder::new().spawn_scoped(scope, run));
        let _ = threads.find(Result::is_err);
        run();
    });
    results.into_inner().unwrap_or_else(PoisonError::into_inner)
}

/// Runs `other` in a new thread while the calling thread runs `own`.
pub fn beside<A: Send, B>(
    other: impl FnOnce() -> A + Send,
    own: impl FnOnce() -> B,
) -> (Result<A, Failure>, B) {
    thread::scope(|scope| {
        let other = thread::Builder::new().spawn_scoped(scope, other);
        let own = own();
        let other = match other {
            Ok(thread) => thread.join().map_err(|_| panicked()),
            Err(error) => Err(Failure::io("start a thread", &error).on(Origin::Own)),
        };
        (other, own)
    })
}

fn panicked() -> Failure {
    Failure::new("work in a thread", "it panicked; this is a fault of rbd-preflight")
        .on(Origin::Own)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::atomic::AtomicUsize;
    use std::sync::atomic::Ordering::SeqCst;
    use std::time::Duration;

    #[test]
    fn results_keep_the_order_and_a_panic_harms_its_own_item_alone() {
        let (working, most) = (AtomicUsize::new(0), AtomicUsize::new(0));
        let results = for_each(0..20_u64, 4, |number| {
            most.fetch_max(working.fetch_add(1, SeqCst) + 1, SeqCst);
            crate::testing::wait_until("four work at once", || most.load(SeqCst) >= 4);
            thread::sleep(Duration::from_millis(20 - number));
            working.fetch_sub(1, SeqCst);
            assert_ne!(number, 7);
            number * 2
        });
        let known: Vec<Option<u64>> = results.iter().map(|result| result.clone().ok()).collect();
        let expected = (0..20).map(|number| (number != 7).then_some(number * 2));
        assert_eq!(known, expected.collect::<Vec<_>>());
        assert_eq!(results[7], Err(panicked()));
        assert_eq!(most.into_inner(), 4);
        assert!(for_each([(); 0], 4, |()| ()).is_empty());
    }

    #[test]
    fn two_works_run_at_once() {
        let (tell, told) = std::sync::mpsc::channel();
        let (other, own) = beside(|| tell.send(1).is_ok(), || told.recv());
        assert_eq!((other, own), (Ok(true), Ok(1)));
        assert_eq!(beside(|| panic!("no"), || 2), (Err::<(), _>(panicked()), 2));
    }
}
