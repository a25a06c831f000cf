//! Dropping a value at a later time.

use std::any::Any;
use std::sync::OnceLock;
use std::sync::mpsc::{Sender, channel};
use std::thread;
use std::time::Instant;

type DueDrop = (Instant, Box<dyn Any + Send>);

/// Drops a value at `time`. One background thread drops all values, in the order they were queued.
/// The process does not wait for it on exit.
pub fn drop_at(time: Instant, value: impl Send + 'static) {
    static WORKER: OnceLock<Option<Sender<DueDrop>>> = OnceLock::new();
    let worker = WORKER.get_or_init(|| {
        let (sender, values) = channel::<DueDrop>();
        let work = move || values.into_iter().for_each(wait_and_drop);
        thread::Builder::new().name("later".to_owned()).spawn(work).ok().map(|_| sender)
    });
    let value: DueDrop = (time, Box::new(value));
    match worker {
        Some(worker) => {
            if let Err(unsent) = worker.send(value) {
                wait_and_drop(unsent.0);
            }
        }
        None => wait_and_drop(value),
    }
}

fn wait_and_drop((time, value): DueDrop) {
    thread::sleep(time.saturating_duration_since(Instant::now()));
    drop(value);
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    struct Dropped {
        at: Instant,
        by: thread::ThreadId,
    }

    struct Told(Sender<Dropped>);

    impl Drop for Told {
        fn drop(&mut self) {
            self.0.send(Dropped { at: Instant::now(), by: thread::current().id() }).unwrap();
        }
    }

    #[test]
    fn nothing_is_dropped_before_its_time_and_nobody_waits_for_it() {
        let (sender, dropped) = channel();
        let time = Instant::now() + Duration::from_millis(300);
        drop_at(time, Told(sender.clone()));
        drop_at(Instant::now(), Told(sender));
        let first = dropped.recv().unwrap();
        assert!(first.at >= time);
        assert_ne!(first.by, thread::current().id());
        assert!(dropped.recv().is_ok());
    }
}
