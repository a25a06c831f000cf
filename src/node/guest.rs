//! The [`GuestWorld`] of a real node.

use crate::change::carry_out::{BatchLocks, Executor, lock_batch};
use crate::change::permitted::RbdRunner;
use crate::change::session::GuestSession;
use crate::change::{image_meta, own_maps};
use crate::facts::run_id::RunId;
use crate::facts::survey::Survey;
use crate::flow::world::{ChangeBatch, Clock, GuestWorld, RunEvent, SurveyLimits};
use crate::journal::new_run_id;
use crate::rbd::action::{Action, ActionReport, ActionResult};
use crate::rbd::spec::Spec;
use crate::sys::pmxcfs::OutageCheck;
use crate::sys::{progress, shutdown, time};
use anyhow::Result;
use std::cell::RefCell;
use std::time::Duration;

pub struct RealGuest<'a, P> {
    session: &'a GuestSession,
    print: RefCell<P>,
}

impl<'a, P: FnMut(RunEvent<'_>)> RealGuest<'a, P> {
    pub fn new(session: &'a GuestSession, print: P) -> Self {
        Self { session, print: RefCell::new(print) }
    }
}

impl<P> Clock for RealGuest<'_, P> {
    fn now(&self) -> Duration {
        time::since_boot()
    }

    fn sleep(&self, time: Duration) {
        std::thread::sleep(time);
    }
}

impl<P: FnMut(RunEvent<'_>)> GuestWorld for RealGuest<'_, P> {
    type Locks = BatchLocks;

    fn survey(&self, only: Option<&Spec>, limits: SurveyLimits) -> Result<Survey> {
        self.session.survey_until(only, limits)
    }

    fn survey_node(&self, last: &Survey) -> Result<Option<Survey>> {
        self.session.resurvey_node(last)
    }

    fn overlaps_outage(&self, work: impl FnOnce()) -> bool {
        let check = OutageCheck::begin(&self.session.root);
        work();
        check.end().is_err()
    }

    fn load_module(&self) {
        self.session.load_module();
    }

    fn unmap_leftovers(&self) {
        let GuestSession { root, guest, policy, .. } = self.session;
        let starting = policy.trigger.starts().then_some(guest.vmid);
        own_maps::clear_left(root, starting, self.session.is_called_by_pve());
    }

    fn lock(&self, actions: &[Action], patience: Duration) -> Result<BatchLocks, ActionResult> {
        lock_batch(self.session, actions, patience)
    }

    fn change(
        &self,
        locks: BatchLocks,
        batch: &ChangeBatch<'_>,
        survey: &Survey,
    ) -> Vec<ActionReport> {
        let rebuild = batch.actions.iter().find(|action| action.may_take_long());
        let what = |action: &Action| format!("rebuilding the object map of {}", action.target.spec);
        let bar = progress::bar("{pos} %", rebuild.map(|action| (100, what(action))));
        let executor = Executor { session: self.session, batch, survey, runner: RbdRunner::SYSTEM };
        let reports = executor.make_all(locks, &|percent| bar.set_position(percent));
        bar.finish_and_clear();
        reports
    }

    fn remove_outdated_records(&self, survey: &Survey, limits: SurveyLimits) {
        image_meta::remove_outdated_records(self.session, survey, limits);
    }

    fn hold_signals(&self) -> impl Sized {
        shutdown::delay_shutdown()
    }

    fn finish_rebuild_first(&self, image: Spec) -> impl Sized {
        shutdown::finish_first(format!("the rebuild of the object map of {image}"))
    }

    fn is_ending(&self) -> bool {
        shutdown::has_begun()
    }

    fn new_run_id(&self) -> RunId {
        new_run_id()
    }

    fn jitter(&self) -> Duration {
        time::jitter()
    }

    fn report(&self, event: RunEvent<'_>) {
        (self.print.borrow_mut())(event);
    }
}
