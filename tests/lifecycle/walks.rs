//! Random walks, in which nothing settles between the steps. A walk that breaks a rule is reduced to
//! the steps that matter.

use std::{
    any::Any,
    panic::{AssertUnwindSafe, catch_unwind},
};

use rand::{RngExt as _, SeedableRng as _};
use rand_chacha::ChaCha8Rng;

use super::{Shape, actions::Action, beginnings, check, setting, world::World};

/// Maximum number of steps in a walk.
const MAX_STEPS: usize = 60;

/// Step on one machine. Surveys and writes of single members come in any order.
#[derive(Debug, Clone, Copy)]
enum Step {
    Survey,
    Write,
    CopyDisk,
    /// Crashes its process after this number of durable steps.
    Fuse(usize),
    Settle,
    Act(Action),
}

/// Steps, each with its machine.
type Walk = Vec<(Step, usize)>;

fn draw_walk(world: &World, seed: u64) -> Walk {
    let mut dice = ChaCha8Rng::seed_from_u64(seed);
    let length = dice.random_range(1..=MAX_STEPS);
    let actions = world.actions();
    let draw_step = |_| {
        let at = dice.random_range(world.all());
        let step = match dice.random_range(0..20) {
            0..5 => Step::Survey,
            5..8 => Step::Write,
            8..10 => Step::Act(Action::Start),
            10 => Step::CopyDisk,
            11 => Step::Fuse(dice.random_range(0..4)),
            12 => Step::Settle,
            _ => Step::Act(actions[dice.random_range(0..actions.len())]),
        };
        (step, at)
    };
    (0..length).map(draw_step).collect()
}

/// Takes the steps, lets the world settle and checks it. Returns it, or the rule that is broken.
fn take(beginning: &World, walk: &Walk) -> Result<World, String> {
    let run = || {
        let mut world = beginning.clone();
        for &(step, at) in walk {
            match step {
                Step::Survey => world.survey(at),
                Step::Write => _ = world.write_through(at),
                Step::CopyDisk => world.copy_disk(at),
                Step::Fuse(steps) => world.machines[at].fuse = Some(steps),
                Step::Settle => world.settle(),
                Step::Act(action) => _ = world.act(action, at),
            }
        }
        world.machines.iter_mut().for_each(|machine| machine.fuse = None);
        world.settle();
        check(&world);
        world
    };
    catch_unwind(AssertUnwindSafe(run)).map_err(|panic| message(&*panic).to_owned())
}

/// Returns the text of a panic, which is a `&str` unless it was formatted.
fn message(panic: &(dyn Any + Send)) -> &str {
    let formatted = panic.downcast_ref::<String>().map(String::as_str);
    formatted.or(panic.downcast_ref::<&str>().copied()).unwrap_or_default()
}

/// Drops single steps for as long as the walk still ends in the same failure.
fn shrink(beginning: &World, walk: Walk, failure: &str) -> Walk {
    let without = |index: usize| [&walk[..index], &walk[index + 1..]].concat();
    let fails = |shorter: &Walk| take(beginning, shorter).is_err_and(|it| it == failure);
    match (0..walk.len()).rev().map(without).find(fails) {
        Some(shorter) => shrink(beginning, shorter, failure),
        None => walk,
    }
}

/// Takes walks from each beginning of each shape. `make` returns the empty world of a shape.
pub fn walk_all(shapes: &[Shape], make: fn(Shape) -> World) {
    let mut starts = Vec::new();
    for shape in shapes {
        for (number, world) in beginnings(make(*shape)).into_iter().enumerate() {
            starts.push((format!("beginning {number} of {shape:?}"), world));
        }
    }
    let first_seed = setting("LIFECYCLE_SEED", 0);
    let walks = setting("LIFECYCLE_WALKS", 2_000);
    let mut with_copies = 0;
    for seed in first_seed..first_seed + walks {
        let (name, beginning) = &starts[seed as usize % starts.len()];
        let walk = draw_walk(beginning, seed);
        let world = take(beginning, &walk).unwrap_or_else(|failure| {
            let steps = shrink(beginning, walk, &failure);
            panic!("seed {seed}: {failure}\nafter {name}, {steps:?}")
        });
        with_copies += u64::from(world.has_copy_gone_on);
    }
    println!("older copies went on in {with_copies} of {walks} walks");
    assert!(with_copies >= walks / 100, "older copies went on in only {with_copies} walks");
}
