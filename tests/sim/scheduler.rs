//! Runs blocking code as processes in virtual time: each has a stack of its own, one runs at a
//! time, and the clock jumps to the next one that wakes.

use crate::machine::Machine;
use corosensei::stack::DefaultStack;
use corosensei::{Coroutine, CoroutineResult, Yielder};
use std::cell::{Cell, RefCell, RefMut};
use std::rc::Rc;
use std::time::Duration;

pub type Pid = usize;
type Body = Box<dyn FnOnce(&Process)>;
/// What a process is, and the guest that it works on, or 0.
pub type Name = (&'static str, u32);

struct Shared {
    now: Cell<Duration>,
    /// Until then no other process wakes, so the running one need not give way.
    alone_until: Cell<Duration>,
    next_pid: Cell<Pid>,
    born: RefCell<Vec<(Pid, Name, Body)>>,
    killed: RefCell<Vec<Pid>>,
    machine: RefCell<Machine>,
}

pub struct Process<'a> {
    pub pid: Pid,
    name: Name,
    shared: &'a Shared,
    yielder: &'a Yielder<(), Duration>,
}

impl Process<'_> {
    pub fn name(&self) -> String {
        match self.name {
            (name, 0) => name.to_owned(),
            (name, vmid) => format!("{name} {vmid}"),
        }
    }

    pub fn time(&self) -> Duration {
        self.shared.now.get()
    }

    pub fn machine(&self) -> RefMut<'_, Machine> {
        self.shared.machine.borrow_mut()
    }

    pub fn pause(&self, time: Duration) {
        self.pause_until(self.time() + time);
    }

    pub fn pause_until(&self, time: Duration) {
        let wake = time.max(self.time());
        if wake < self.shared.alone_until.get() {
            self.shared.now.set(wake);
        } else {
            self.yielder.suspend(wake);
        }
    }

    /// Pauses for a random number of milliseconds.
    pub fn pause_between(&self, least: u64, most: u64) {
        let time = self.machine().rng.u64(least..=most);
        self.pause(Duration::from_millis(time));
    }

    pub fn spawn(&self, name: Name, body: impl FnOnce(&Process) + 'static) -> Pid {
        let pid = self.shared.next_pid.replace(self.shared.next_pid.get() + 1);
        self.shared.born.borrow_mut().push((pid, name, Box::new(body)));
        self.shared.alone_until.set(Duration::ZERO);
        pid
    }

    /// The process makes no further call. Its destructors run, unlike those of a real one, so they
    /// must not touch the machine.
    pub fn kill(&self, pid: Pid) {
        self.shared.killed.borrow_mut().push(pid);
        self.shared.alone_until.set(Duration::ZERO);
    }
}

/// Keeps the stacks from one boot to the next.
#[derive(Default)]
pub struct Scheduler {
    stacks: Vec<DefaultStack>,
}

impl Scheduler {
    /// Runs `init` and all that it spawns, until all have ended or the `horizon` is reached.
    pub fn run(&mut self, machine: Machine, horizon: Duration, init: fn(&Process)) -> Machine {
        let shared = Rc::new(Shared {
            now: Cell::default(),
            alone_until: Cell::default(),
            next_pid: Cell::new(1),
            born: RefCell::new(vec![(0, ("systemd", 0), Box::new(init))]),
            killed: RefCell::default(),
            machine: RefCell::new(machine),
        });
        let mut alive: Vec<(Duration, Pid, Coroutine<(), Duration, ()>)> = Vec::new();
        loop {
            for (pid, name, body) in shared.born.take() {
                let (stack, own) = (self.stacks.pop().unwrap_or_default(), Rc::clone(&shared));
                let process = Coroutine::with_stack(stack, move |yielder, ()| {
                    body(&Process { pid, name, shared: &own, yielder });
                });
                alive.push((shared.now.get(), pid, process));
            }
            for pid in shared.killed.take() {
                if let Some(index) = alive.iter().position(|process| process.1 == pid) {
                    self.reap(alive.swap_remove(index).2);
                }
            }
            let next = (0..alive.len()).min_by_key(|index| (alive[*index].0, alive[*index].1));
            let Some(next) = next.filter(|next| alive[*next].0 < horizon) else { break };
            let (wake, pid, mut process) = alive.swap_remove(next);
            shared.now.set(wake);
            shared.alone_until.set(alive.iter().map(|other| other.0).fold(horizon, Duration::min));
            match process.resume(()) {
                CoroutineResult::Yield(wake) => alive.push((wake, pid, process)),
                CoroutineResult::Return(()) => self.reap(process),
            }
        }
        alive.into_iter().for_each(|(_, _, process)| self.reap(process));
        Rc::into_inner(shared).expect("all processes have ended").machine.into_inner()
    }

    fn reap(&mut self, mut process: Coroutine<(), Duration, ()>) {
        process.force_unwind();
        self.stacks.push(process.into_stack());
    }
}
