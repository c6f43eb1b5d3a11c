"""The tables of `elastic-jax bench` are stored as CSV files."""

from tools import store_benchmarks


def test_stored_benchmarks_have_their_own_machine_and_no_targets(tmp_path):
    page = (
        "Machine: 2 x cpu (cpu), one. Commit a1+. python 3.11.\n\n"
        "| mechanism | measured | limit | met |\n| --- | --- | --- | --- |\n| `a`, b | 1 s | <= 2 | yes |\n\n"
        "Machine: two. Commit b2.\n\n| what | seconds |\n| --- | --- |\n| c | 3 |\n"
    )
    store_benchmarks.store(page, tmp_path)
    assert {path.name: path.read_text(encoding="utf-8") for path in tmp_path.iterdir()} == {
        "mechanisms.csv": 'mechanism,measured,machine,commit\n"a, b",1 s,one,a1+\n',
        "first_result.csv": "what,seconds,machine,commit\nc,3,two,b2\n",
    }


def test_rows_that_were_just_measured_get_this_machine_and_commit(tmp_path, monkeypatch):
    monkeypatch.setattr(store_benchmarks, "FOLDER", tmp_path)
    for name, value in {"machine": "1 x cpu (cpu), one", "cores": "2 cores", "commit": "a1"}.items():
        monkeypatch.setattr(store_benchmarks.provenance, name, lambda value=value: value)
    store_benchmarks.store_rows("jobs", [{"job": "a", "seconds": "3"}])
    assert (tmp_path / "jobs.csv").read_text(encoding="utf-8") == 'job,seconds,machine,commit\na,3,"one, 2 cores",a1\n'
