//! A few seeds of the archive's simulator. CI runs more, and disables each rule.

use outrigger_sim::internals::run_archive;

#[test]
fn restores_match_the_history_and_a_seed_is_one_run() {
    for seed in 0..3 {
        let outcome = run_archive(seed, None);
        assert_eq!(outcome.violation, None, "seed {seed}");
        assert!(outcome == run_archive(seed, None), "seed {seed} has two runs");
    }
}
