//! Runs blocking code as processes in virtual time: each has a stack of its own, one runs at a
//! time, and the clock jumps to the next one that wakes.

use corosensei::stack::DefaultStack;
use corosensei::{Coroutine, CoroutineResult, Yielder};
use std::cell::{Cell, RefCell, RefMut};
use std::rc::Rc;
use std::time::Duration;

pub type Pid = usize;
type Body<M> = Box<dyn FnOnce(&Process<M>)>;
/// When a process wakes at the latest, and the process whose end wakes it sooner.
type Alarm = (Duration, Option<Pid>);
/// What a process is, and the guest that it works on, or 0.
pub type Name = (&'static str, u32);

/// `M` is the simulated machine.
struct Shared<M> {
    is_traced: bool,
    now: Cell<Duration>,
    /// Until then no other process wakes, so the running one need not give way.
    alone_until: Cell<Duration>,
    next_pid: Cell<Pid>,
    born: RefCell<Vec<(Pid, Name, Body<M>)>>,
    killed: RefCell<Vec<Pid>>,
    machine: RefCell<M>,
}

pub struct Process<'a, M> {
    pub pid: Pid,
    name: Name,
    shared: &'a Shared<M>,
    yielder: &'a Yielder<bool, Alarm>,
}

impl<M> Process<'_, M> {
    pub fn is_traced(&self) -> bool {
        self.shared.is_traced
    }

    /// What the process is, without its guest.
    pub fn program(&self) -> &'static str {
        self.name.0
    }

    pub fn name(&self) -> String {
        match self.name {
            (name, 0) => name.to_owned(),
            (name, vmid) => format!("{name} {vmid}"),
        }
    }

    pub fn time(&self) -> Duration {
        self.shared.now.get()
    }

    pub fn machine(&self) -> RefMut<'_, M> {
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
            self.yielder.suspend((wake, None));
        }
    }

    /// Waits for a process that has not ended yet. Returns whether it has ended by that time.
    pub fn wait_for(&self, pid: Pid, until: Duration) -> bool {
        self.yielder.suspend((until.max(self.time()), Some(pid)))
    }

    pub fn spawn(&self, name: Name, body: impl FnOnce(&Process<M>) + 'static) -> Pid {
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

/// Keeps the stacks from one history to the next.
#[derive(Default)]
pub struct Scheduler {
    stacks: Vec<DefaultStack>,
}

struct Sleeper {
    wake: Duration,
    pid: Pid,
    awaits: Option<Pid>,
    stack: Coroutine<bool, Alarm, ()>,
}

impl Scheduler {
    /// Runs `init` and all that it spawns, until all have ended or the `horizon` is reached.
    pub fn run<M: 'static>(
        &mut self,
        machine: M,
        horizon: Duration,
        is_traced: bool,
        (name, init): (&'static str, fn(&Process<M>)),
    ) -> M {
        let shared = Rc::new(Shared {
            is_traced,
            now: Cell::default(),
            alone_until: Cell::default(),
            next_pid: Cell::new(1),
            born: RefCell::new(vec![(0, (name, 0), Box::new(init))]),
            killed: RefCell::default(),
            machine: RefCell::new(machine),
        });
        let mut alive: Vec<Sleeper> = Vec::new();
        loop {
            let now = shared.now.get();
            for (pid, name, body) in shared.born.take() {
                let (stack, own) = (self.stacks.pop().unwrap_or_default(), Rc::clone(&shared));
                let stack = Coroutine::with_stack(stack, move |yielder, _| {
                    body(&Process { pid, name, shared: &own, yielder });
                });
                alive.push(Sleeper { wake: now, pid, awaits: None, stack });
            }
            for pid in shared.killed.take() {
                if let Some(index) = alive.iter().position(|process| process.pid == pid) {
                    self.reap(alive.swap_remove(index), &mut alive, now);
                }
            }
            let next = (0..alive.len()).min_by_key(|at| (alive[*at].wake, alive[*at].pid));
            let Some(next) = next.filter(|next| alive[*next].wake < horizon) else { break };
            let mut process = alive.swap_remove(next);
            shared.now.set(process.wake);
            shared.alone_until.set(alive.iter().map(|it| it.wake).fold(horizon, Duration::min));
            match process.stack.resume(process.awaits.is_none()) {
                CoroutineResult::Yield((wake, awaits)) => {
                    alive.push(Sleeper { wake, awaits, ..process });
                }
                CoroutineResult::Return(()) => self.reap(process, &mut alive, shared.now.get()),
            }
        }
        alive.into_iter().for_each(|process| self.reap(process, &mut [], horizon));
        Rc::into_inner(shared).expect("all processes have ended").machine.into_inner()
    }

    fn reap(&mut self, mut process: Sleeper, others: &mut [Sleeper], now: Duration) {
        process.stack.force_unwind();
        self.stacks.push(process.stack.into_stack());
        for parent in others.iter_mut().filter(|other| other.awaits == Some(process.pid)) {
            (parent.wake, parent.awaits) = (now, None);
        }
    }
}
