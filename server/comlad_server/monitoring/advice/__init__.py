"""Warnings about settings and devices, and the grade of the trained model.

Advice reads a run, and never changes it. The model, the bytes and the exit status do not depend on
this package, and only the programs import it.

There is one entry point for each phase of a run:

    before_run   returns the warnings about the settings and the data
    RunAdvisor   observes the events, and warns about the devices while they train
    after_run    grades the model, and returns the warnings of the summary

Some programs need only a part of that advice, or have facts that the others lack:

    experiment_warnings      a study checks its experiments before it loads any data
    sample_weight_warnings   a local run knows the sample counts before its devices join
    simulation_warnings      the in-process engine ignores some settings
    with_device_advice       a live status flags devices before the run has ended
    skipped_round_warnings   the dashboard shows them before the run has ended
"""
