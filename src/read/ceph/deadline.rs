//! Runs Ceph calls on a worker thread with a deadline, so that a hung call cannot block the caller.

use crate::base::reading::{Failure, Origin};
use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{self, RecvTimeoutError, Sender};
use std::thread;
use std::time::{Duration, Instant};

/// Extra time for Ceph's own timeouts, which start slightly after ours. Ceph's errno is more
/// informative than our timeout.
const GRACE: Duration = Duration::from_millis(500);

/// Tells the worker whether the caller is still waiting.
#[derive(Clone, Default)]
pub struct StillWanted(Arc<AtomicBool>);

impl StillWanted {
    /// False once the caller has given up. The worker must not start anything new after that.
    pub fn still(&self) -> bool {
        !self.0.load(Ordering::Acquire)
    }
}

/// Runs `work` on its own thread and passes its messages to `on_message`. Returns true when the
/// work is done, or false once the deadline and a short grace period have passed. A worker stuck in
/// Ceph is abandoned; it ends with Ceph's own timeouts or with the process. The return value of
/// `work` is dropped on the worker thread, so the caller does not wait for read-only images and
/// connections to close.
pub fn run_with_deadline<News: Send + 'static, Rest>(
    deadline: Duration,
    work: impl FnOnce(&Sender<News>, &StillWanted) -> Rest + Send + 'static,
    mut on_message: impl FnMut(News),
) -> Result<bool, Failure> {
    let on_message = |message| {
        on_message(message);
        ControlFlow::Continue(())
    };
    run_until(deadline, work, on_message)
}

/// Runs `work` with a deadline and returns its result, or `late` if it times out.
pub fn answer<T: Send + 'static>(
    deadline: Duration,
    late: Failure,
    work: impl FnOnce(&StillWanted) -> Result<T, Failure> + Send + 'static,
) -> Result<T, Failure> {
    let mut answer = Err(late);
    run_with_deadline(
        deadline,
        move |sender, wanted| drop(sender.send(work(wanted))),
        |received| answer = received,
    )?;
    answer
}

/// Like [`run_with_deadline`], but `on_message` can stop the wait early.
pub fn run_until<News: Send + 'static, Rest>(
    deadline: Duration,
    work: impl FnOnce(&Sender<News>, &StillWanted) -> Rest + Send + 'static,
    mut on_message: impl FnMut(News) -> ControlFlow<()>,
) -> Result<bool, Failure> {
    let until = Instant::now() + deadline + GRACE;
    let (sender, receiver) = mpsc::channel();
    let wanted = StillWanted::default();
    let worker = wanted.clone();
    spawn_worker(move || {
        let rest = work(&sender, &worker);
        drop(sender);
        drop(rest);
    })?;
    loop {
        match receiver
            .recv_timeout(until.saturating_duration_since(Instant::now()))
            .map(&mut on_message)
        {
            Ok(ControlFlow::Continue(())) => {}
            Err(RecvTimeoutError::Disconnected) => return Ok(true),
            Ok(ControlFlow::Break(())) | Err(RecvTimeoutError::Timeout) => {
                wanted.0.store(true, Ordering::Release);
                return Ok(false);
            }
        }
    }
}

/// Starts a thread for calls into Ceph, which is never joined.
pub fn spawn_worker(work: impl FnOnce() + Send + 'static) -> Result<(), Failure> {
    match thread::Builder::new().name("ceph".to_owned()).spawn(work) {
        Ok(_) => Ok(()),
        Err(error) => Err(Failure::io("start a thread", &error).on(Origin::Own)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::HANG;

    #[test]
    fn work_in_time_is_heard_to_its_end() {
        let mut heard = Vec::new();
        let work = |tell: &Sender<i32>, _: &StillWanted| (1..4).for_each(|n| tell.send(n).unwrap());
        let ended = run_with_deadline(HANG, work, |n| heard.push(n));
        assert_eq!((ended, heard), (Ok(true), vec![1, 2, 3]));
    }

    #[test]
    fn nobody_waits_until_what_was_read_is_closed() {
        struct Slow(mpsc::Receiver<()>);
        impl Drop for Slow {
            fn drop(&mut self) {
                let _ = self.0.recv();
            }
        }
        let (let_close, close) = mpsc::channel();
        let ended = run_with_deadline(HANG, move |tell, _| (tell.send(1), Slow(close)).1, drop);
        assert_eq!(ended, Ok(true));
        drop(let_close);
    }

    #[test]
    fn work_that_is_stuck_is_left_behind_and_told_so() {
        let (tell_seen, seen) = mpsc::channel();
        let ended = run_with_deadline(
            Duration::ZERO,
            move |tell, wanted| {
                tell.send(1).unwrap();
                while wanted.still() {
                    thread::sleep(Duration::from_millis(5));
                }
                tell_seen.send(()).unwrap();
            },
            drop,
        );
        assert_eq!(ended, Ok(false));
        seen.recv_timeout(HANG).unwrap();
    }
}
