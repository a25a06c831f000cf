//! Each guard of the repair loop, in a world whose answers the test gives. The simulation tests how
//! they work together.

mod changes;
mod log_lines;
mod outages;
mod surveys;
mod waits;

use super::*;
use crate::flow::world::Clock;
use crate::rbd::spec::Spec;
use crate::samples::{action, sample_survey};
use crate::tests::values::{AWAY, KRBD, LIBRBD, image, unread, watch};
use std::cell::{Cell, RefCell};
use std::rc::{Rc, Weak};

const MAP: Change = Change::Map { noshare: false, rxbounce: false };
const REBUILD: Change = Change::RebuildObjectMap { snapshot: None };
const RESTORE: Change = Change::RestoreMapOptions { from: None, to: None };
const JITTER: Duration = Duration::from_millis(300);

const fn seconds(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

fn failure() -> ActionResult {
    ActionResult::Failed { errno: Some(libc::EIO), message: String::new() }
}

/// The policy of a hook that maps nothing, so that a healthy guest needs no change.
fn before_start() -> Policy {
    let mut policy = Policy::default().on(Trigger::BeforeStart);
    policy.settings.map = false;
    policy
}

/// A guest whose krbd disk has a feature that the kernel lacks.
fn with_journaling() -> Survey {
    let mut survey = sample_survey();
    let features = &mut image(&mut survey, KRBD).features;
    *features = *features | Features::JOURNALING;
    survey
}

fn watched() -> Survey {
    let mut survey = sample_survey();
    watch(&mut survey, LIBRBD, AWAY);
    survey
}

/// What the loop has asked of the world.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Call {
    LoadModule,
    UnmapLeftovers,
    Survey,
    SurveyNode,
    Change,
    RemoveRecords,
}

/// Returns what a survey reads at a time.
type State = Box<dyn Fn(Duration) -> Result<Survey>>;

struct Scripted {
    state: State,
    /// The result of every change.
    result: ActionResult,
    survey_takes: Duration,
    cleanup_hangs: bool,
    is_ending: bool,
    now: Cell<Duration>,
    calls: RefCell<Vec<Call>>,
    /// Those of each survey, and those that each change is given for its own.
    limits: RefCell<Vec<SurveyLimits>>,
    found: RefCell<Vec<Code>>,
    waits: RefCell<Vec<Duration>>,
    file_waits: RefCell<Vec<Duration>>,
    /// The reasons against the start, each time that they were reported.
    reasons: RefCell<Vec<(Duration, Vec<Code>)>>,
    /// How many plans are yet to overlap an outage of /etc/pve.
    outages: Cell<usize>,
    /// The image whose rebuild no signal cuts off, while the loop holds the guard.
    rebuild_guard: RefCell<Weak<Spec>>,
    /// The name of that image during each change.
    guarded: RefCell<Vec<Option<String>>>,
}

impl Scripted {
    fn new(state: impl Fn(Duration) -> Result<Survey> + 'static) -> Self {
        Self {
            state: Box::new(state),
            result: ActionResult::done(),
            survey_takes: Duration::ZERO,
            cleanup_hangs: false,
            is_ending: false,
            now: Cell::default(),
            calls: RefCell::default(),
            limits: RefCell::default(),
            found: RefCell::default(),
            waits: RefCell::default(),
            file_waits: RefCell::default(),
            reasons: RefCell::default(),
            outages: Cell::default(),
            rebuild_guard: RefCell::default(),
            guarded: RefCell::default(),
        }
    }

    /// A world that no change alters.
    fn always(survey: Survey) -> Self {
        Self::new(move |_| Ok(survey.clone()))
    }

    fn new_run<'a>(&'a self, policy: &'a Policy) -> RepairRun<'a, Self> {
        RepairRun::new(self, policy, Deadlines::of_hook(Duration::ZERO, policy))
    }

    fn repair(&self, policy: &Policy) -> GuestReport {
        self.new_run(policy).repair(Patience::Deadline).unwrap()
    }

    fn note(&self, call: Call) {
        self.calls.borrow_mut().push(call);
    }

    fn count(&self, call: Call) -> usize {
        self.calls.borrow().iter().filter(|other| **other == call).count()
    }
}

impl Clock for Scripted {
    fn now(&self) -> Duration {
        self.now.get()
    }

    fn sleep(&self, time: Duration) {
        self.now.set(self.now() + time);
    }
}

impl GuestWorld for Scripted {
    type Locks = ();

    fn survey(&self, _: Option<&Spec>, limits: SurveyLimits) -> Result<Survey> {
        self.note(Call::Survey);
        assert!(self.count(Call::Survey) < 200, "it never ends");
        self.limits.borrow_mut().push(limits);
        self.sleep(self.survey_takes);
        (self.state)(self.now())
    }

    fn survey_node(&self, _: &Survey) -> Result<Option<Survey>> {
        self.note(Call::SurveyNode);
        (self.state)(self.now()).map(Some)
    }

    fn overlaps_outage(&self, work: impl FnOnce()) -> bool {
        work();
        self.outages.replace(self.outages.get().saturating_sub(1)) > 0
    }

    fn load_module(&self) {
        self.note(Call::LoadModule);
    }

    fn unmap_leftovers(&self) {
        self.note(Call::UnmapLeftovers);
    }

    fn lock(&self, _: &[Action], _: Duration) -> Result<(), ActionResult> {
        Ok(())
    }

    fn change(&self, (): (), batch: &ChangeBatch<'_>, _: &Survey) -> Vec<ActionReport> {
        self.note(Call::Change);
        self.limits.borrow_mut().push(batch.recheck);
        let guarded = self.rebuild_guard.borrow().upgrade();
        self.guarded.borrow_mut().push(guarded.map(|spec| spec.image.clone()));
        report_all(batch.actions, &self.result)
    }

    fn remove_outdated_records(&self, _: &Survey, limits: SurveyLimits) {
        self.note(Call::RemoveRecords);
        if self.cleanup_hangs {
            self.now.set(limits.end);
        }
    }

    fn hold_signals(&self) -> impl Sized {}

    fn finish_rebuild_first(&self, image: Spec) -> impl Sized {
        let guard = Rc::new(image);
        self.rebuild_guard.replace(Rc::downgrade(&guard));
        guard
    }

    fn is_ending(&self) -> bool {
        self.is_ending
    }

    fn new_run_id(&self) -> RunId {
        RunId("run".to_owned())
    }

    fn jitter(&self) -> Duration {
        JITTER
    }

    fn report(&self, event: RunEvent<'_>) {
        match event {
            RunEvent::Found(new) => self.found.borrow_mut().extend(new.iter().map(|it| it.code)),
            RunEvent::Waits(_, longest) => self.waits.borrow_mut().push(longest),
            RunEvent::WaitsForFiles(_, longest) => self.file_waits.borrow_mut().push(longest),
            RunEvent::Reasons(reasons) => {
                let codes = reasons.iter().map(|reason| reason.code).collect();
                self.reasons.borrow_mut().push((self.now(), codes));
            }
            _ => {}
        }
    }
}
