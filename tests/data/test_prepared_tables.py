"""Tables with gaps, categories, identifiers and slipped lines, with and without `prepare`."""

import numpy as np
import pytest
from wording import says

from elastic_jax import data

AGES = [30, 20, None, 50, 1000, 10, 40, 40, None, 60]
PORTS = "S C S S Q C S S C S".split()  # noqa: SIM905
"""The fifth and the last line are held out, so training sees neither 1000 nor Q."""


def passengers(gap=""):
    lines = [
        f'{j + 1},"Doe, {"abcdefghij"[j]}",{age or gap},{port},{"T" * (j % 2)}{7 * j},1,{j / 2}'
        for j, (age, port) in enumerate(zip(AGES, PORTS, strict=True))
    ]
    return "\n".join(["No,Name,Age,Port,Ticket,Year,Fare (£)", *lines])


@pytest.fixture
def load(tmp_path):
    def loaded(text, **options):
        (tmp_path / "own.csv").write_text(text, encoding="utf-8")
        return data.load(tmp_path / "own.csv", **options)

    return loaded


@pytest.mark.parametrize("gap", ["", "NA", "?", "nan", "#N/A", "."])
def test_columns_are_prepared_on_the_training_part(load, gap, capsys):
    dataset = load(passengers(gap), target="Fare (£)", prepare=True)
    ages = np.array([30, 20, 35, 50, 10, 40, 40, 35])
    np.testing.assert_allclose(dataset.train_inputs[:, 0], (ages - ages.mean()) / ages.std(), rtol=1e-6)
    np.testing.assert_allclose(dataset.test_inputs[:, 0], ([1000, 60] - ages.mean()) / ages.std(), rtol=1e-6)
    assert dataset.train_inputs[:2, 1:].tolist() == [[1, 0], [0, 1]]
    assert dataset.test_inputs[:, 1:].tolist() == [[0, 0], [1, 0]]
    assert (dataset.test_targets.tolist(), dataset.target_name) == ([2, 4.5], "Fare (£)")
    outlines = [
        "  Fare (£): predicted",
        "  No: left out: … counts",
        "  Name: left out: … identifier",
        "  Age: standardised; 2 gaps … median, 35",
        "  Port: 2 categories",
        "  Ticket: left out: … identifier",
        "  Year: left out: … not vary",
    ]
    for line, outline in zip(capsys.readouterr().out.splitlines()[1:], outlines, strict=True):
        assert says(line, outline)


@pytest.mark.parametrize(("classes", "gap"), [("+-", "NA"), ("ab", ""), ("01", "?")])
def test_lines_without_a_target_are_left_out_with_their_owners(load, classes, gap):
    dataset = load(f"a,client,y\n1,u,{classes[0]}\n9,v,{gap}\n3,w,{classes[1]}\n", prepare=True)
    assert (dataset.train_inputs.tolist(), dataset.train_targets.tolist()) == ([[-1], [1]], [0, 1])
    assert len(set(dataset.workers)) == 2


def test_large_numbers_are_standardised_before_they_are_rounded(load):
    assert load("time,y\n1700000000,0\n1700000002,1\n", prepare=True).train_inputs.tolist() == [[-1], [1]]


def test_a_heading_tells_an_id_from_a_quantity_and_rare_categories_share_a_feature(load):
    lines = [f"{7 * j},{7 * j},{j % 70},{j % 2}" for j in range(400)]
    dataset = load("\n".join(["CustomerId,paid,shop_id,y", *lines]), prepare=True)
    assert dataset.train_inputs.shape == (320, 1 + 50)


def test_categories_that_look_alike_get_a_warning_only_within_a_column(load):
    load("a,b,y\nYes,yes,0\nNo,no,1\n", prepare=True)
    with pytest.warns(UserWarning, match="'Yes' and 'yes' look alike"):
        load("a,y\nYes,0\nyes,1\n", prepare=True)


def test_drop_leaves_out_any_column(load):
    text = "A,b,class,client,y\n,2,x,1,0\n3,4,z,2,1\n"
    dataset = load(text, drop=["a", "class", "client"])
    assert (dataset.train_inputs.tolist(), dataset.workers, dataset.target_name) == ([[2], [4]], None, "y")
    with pytest.raises(ValueError, match="drop = 'clint'"):
        load(text, target="y", drop="clint")
    with pytest.raises(ValueError, match="is the column"):
        load(text, target="y", drop="Y")


@pytest.mark.parametrize("text", ["a,y\n1,0\n,1\n", "a,y\n1,0\nT1,1\n", "a,y\nb,0\n", "a,y\nb,0\nc,0\n1,0\n"])
def test_refusals_name_the_way_forward(load, text):
    with pytest.raises(ValueError, match="--prepare"):
        load(text)


@pytest.mark.parametrize("numbers", [range(8), range(892, 900), [3, 1, 2, 5, 4, 6], [1, 2, 3, 5, 6, 7, 9]])
def test_a_column_that_counts_the_lines_stays_with_a_warning(load, numbers):
    with pytest.warns(UserWarning, match=r"'Specimen' counts.*--drop"):
        dataset = load("Specimen,y\n" + "".join(f"{j},{j % 2}\n" for j in numbers), with_test=False)
    assert dataset.train_inputs[:, 0].tolist() == list(numbers)


def test_the_warning_names_all_columns_that_are_left_out_and_the_target(load):
    names = [f"answer_to_question_{j}" for j in range(12)]
    with pytest.warns(UserWarning, match=".*".join([*names, "12 of the 13 from which 'y'"])):
        load(f"{','.join(names)},a,y\n{'no,' * 12}1,0\n")


def test_a_missing_name_that_becomes_a_class_gets_a_warning(load):
    with pytest.warns(UserWarning, match="missing in 1 line"):
        assert load("a,y\n1,cat\n2,NA\n").num_classes == 2


def test_a_first_line_that_looks_like_an_example_gets_a_warning(load):
    with pytest.warns(UserWarning, match=r"an example.*column 3, 'y'"):
        load("5.1,3.5,y\n4.9,3.0,n\n")
    with pytest.warns(UserWarning, match="like an example"):
        load("p,x,s\ne,x,f\ne,b,s\n", target="p", prepare=True)
    assert load("0,1,2\n4.9,3.0,1\n", target="2").target_name == "2"


@pytest.mark.filterwarnings("ignore:.*left out")
@pytest.mark.parametrize("prepare", [False, True])
@pytest.mark.parametrize("slipped", ["2.5,4,cat", "2.5,4,cat,", "red,2.5,4,7,cat", ",red,2.5,4", "red,2.5,4"])
def test_the_refusal_names_the_line_that_has_slipped(load, prepare, slipped):
    lines = ["colour,a,b,y", *["red,1.5,2,cat", "blue,0.5,3,dog"] * 10]
    lines[12] = slipped
    with pytest.raises(ValueError, match=r"line 13\b"):
        load("\n".join(lines), prepare=prepare)


def test_other_data_than_tables_refuse_the_options(load):
    with pytest.raises(ValueError, match="for tables"):
        load("1 1:0.5\n", prepare=True)
    with pytest.raises(ValueError, match="does not apply"):
        data.load("digits", drop="a")
