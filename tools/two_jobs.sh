#!/usr/bin/env bash
# Times a shortened swarm_against_others in one job and in two, with a core each and an empty cache of programs.
# Stores the row in docs/measurements, so start it in the repository's root.
# Fails unless both give the same points, and two jobs are 1.7 times as fast by the medians of $1 rounds (default 3).
set -euo pipefail
root=$PWD
cd "$(mktemp -d)"
trap 'rm -rf "$PWD"' EXIT

job() {
  # so short a run may fail a claim, which is status 1
  JAX_PLATFORMS=cpu JAX_COMPILATION_CACHE_DIR="$PWD/$2/programs" taskset -c "$1" elastic-jax reproduce \
    swarm_against_others --run-dir "$2" --set epochs=0.5 num_seeds=3 num_search_seeds=1 num_test=2000 \
    num_validation=2000 >/dev/null || [ $? = 1 ]
}

for round in $(seq "${1:-3}"); do
  for jobs in 1 2; do
    SECONDS=0
    # more processor time with two jobs is repeated work or slower cores; less than twice the elapsed time is waiting
    TIMEFORMAT="round $round, $jobs at a time: %0R s; processor time: %0U s user, %0S s system"
    time {
      for core in $(seq 0 $((jobs - 1))); do job "$core" "$round-$jobs" & done
      wait
    }
    echo "$SECONDS" >>"seconds-$jobs"
  done
  cmp "$round-1/points.csv" "$round-2/points.csv"
done
PYTHONPATH=$root python -c '
import numpy as np
from tools import store_benchmarks
one, two = (np.median(np.loadtxt(f"seconds-{jobs}")) for jobs in (1, 2))
store_benchmarks.store_rows("two_jobs", [{"one job (s)": f"{one:g}", "two jobs (s)": f"{two:g}"}])
ratio = one / two
print(f"two jobs are {ratio:.2f} times as fast")
raise SystemExit(int(ratio < 1.7))'
