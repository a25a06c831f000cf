//! Boots of one node: the hook and the service for deferred starts, against a simulated Proxmox VE,
//! HA, Ceph, systemd and administrator. Each boot is played twice: with the tool and without.

mod administrator;
mod invariants;
mod machine;
mod pve;
mod report_mode;
mod scenario;
mod scripts;
mod systemd;
mod world;

use crate::excuses::ExcuseCounts;
use crate::scheduler::{self, Scheduler};
use crate::seeds::play_all;
use invariants::Outcome;
use machine::Machine;
use scenario::Scenario;
use std::ops::Range;
use std::time::Duration;

type Process<'a> = scheduler::Process<'a, Machine>;

const USUAL_SEEDS: Range<u64> = 0..5000;
/// All trouble is over long before this, and so is `late_start`.
const HORIZON: Duration = Duration::from_mins(100);

fn play(scheduler: &mut Scheduler, seed: u64, is_traced: bool) -> Outcome {
    let scenario = Scenario::draw(seed);
    if is_traced {
        println!("seed {seed}\n{scenario}");
    }
    let mut boot = |has_tool: bool| {
        let is_traced = is_traced && has_tool;
        let machine = Machine::new(scenario.clone(), seed, has_tool, is_traced);
        scheduler.run(machine, HORIZON, is_traced, ("systemd", systemd::power_on))
    };
    let without_tool = boot(false);
    boot(true).judge(&without_tool)
}

#[test]
fn no_history_breaks_an_invariant() {
    let mut scheduler = Scheduler::default();
    let (mut guests, mut left_down, mut held_back, mut delays) = (0, 0, 0, Vec::new());
    let (mut failed_by_script, mut left_to_person, mut replaced, mut unattended) = (0, 0, 0, 0);
    let mut after_command = 0;
    let mut excuses = ExcuseCounts::default();
    let boots = play_all("boots", USUAL_SEEDS, |seed, is_traced| {
        let outcome = play(&mut scheduler, seed, is_traced);
        excuses.add_history(&outcome.excuses);
        guests += outcome.guests;
        left_down += outcome.left_down;
        held_back += outcome.held_back;
        failed_by_script += outcome.failed_by_script;
        left_to_person += outcome.left_to_person;
        replaced += u64::from(outcome.has_replaced_guest);
        after_command += u64::from(outcome.has_replaced_guest_of_command);
        unattended += outcome.down_unattended;
        delays.extend(outcome.delay.map(|delay| delay.as_secs_f32()));
        outcome.violations.into_iter().collect()
    });
    delays.sort_by(f32::total_cmp);
    let median = delays.get(delays.len() / 2).copied().unwrap_or_default();
    println!(
        "Of {guests} guests that only needed Ceph, {held_back} were held back for a shared disk, \
            {failed_by_script} stayed down because of their own script, {left_to_person} were left \
            to a person, and {left_down} stayed down for another reason. In {replaced} boots, a \
            guest stayed down whose place was taken unseen, in {after_command} of them after the \
            command. Without an administrator, {unattended} guests never ran. The first deferred \
            guest started {median:.1} s after its disks were ready (median of {}).",
        delays.len()
    );
    // The invariants also hold for a tool that is slow, or a simulation that defers nothing.
    if boots >= 1000 {
        assert!(delays.len() as u64 > boots / 4 && median <= 5.0);
        assert!(replaced > boots / 200, "few places are taken in a long outage: {replaced}");
        assert!(after_command > boots / 500, "few are taken after the command: {after_command}");
    }
    excuses.assert_usual(boots);
}
