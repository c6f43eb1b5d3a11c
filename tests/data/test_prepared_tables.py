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


def test_targets_and_owners_that_look_alike_are_refused(load):
    for text in ("a,y\n1,Yes\n2,yes\n", "a,client,y\n1,North,0\n2,north.,1\n"):
        with pytest.raises(ValueError, match="look alike"):
            load(text)
    assert load("a,y\n1,A\n2,a\n").num_classes == 2
    assert load("a,client,y\n1,Yes,yes\n2,No,no\n").num_classes == 2


def column(heading, cells):
    return f"{heading},b,y\n" + "".join(f"{cell},{j % 3},{j % 2}\n" for j, cell in enumerate(cells))


LEVELS = [f"{1.5 * j}" for j in range(100)]


@pytest.mark.parametrize(
    ("cells", "line"),
    [
        ([*LEVELS, "<0.1"], 102),
        ([*LEVELS, *["trace"] * 20], 102),
        ([*LEVELS, *["<0.1"] * 80], 102),
        ([f"${level}" for level in LEVELS], 2),
        ([f"{level} kg" for level in LEVELS], 2),
        ([f"{j % 30}%" for j in range(100)], 2),
    ],
)
def test_quantities_with_text_are_neither_filled_nor_dropped(load, cells, line):
    with pytest.raises(ValueError, match=rf"line {line}: level = .*--drop"):
        load(column("level", cells), prepare=True)
    assert load(column("level", cells), prepare=True, drop=["level"]).train_inputs.shape[1] == 1


@pytest.mark.parametrize("values", [["0", "1", "2", "3+"], ["1st", "2nd", "3rd", "crew"], ["4", "5", "6", "more"]])
def test_a_few_values_of_numbers_and_text_are_categories(load, values):
    assert load(column("kind", values * 10), prepare=True).train_inputs.shape[1] == 4 + 1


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


@pytest.mark.parametrize("heading", ["PassengerId", "No.", "S.No", "row"])
@pytest.mark.parametrize("numbers", [range(8), range(892, 900), [3, 1, 2, 5, 4, 6], [1, 2, 3, 5, 6, 7, 9]])
def test_a_column_that_is_named_as_row_numbers_is_refused(load, heading, numbers):
    with pytest.raises(ValueError, match=rf"'{heading}' counts.*--drop"):
        load(column(heading, numbers))


@pytest.mark.parametrize("prepare", [False, True])
def test_years_are_a_feature(load, prepare):
    assert load(column("year", range(1990, 2020)), prepare=prepare).train_inputs.shape[1] == 2


def test_the_line_numbers_of_a_sorted_table_are_no_feature(load):
    lines = [f"{j},{j % 3},{j // 20}" for j in range(40)]
    with pytest.raises(ValueError, match="'Specimen' counts"):
        load("\n".join(["Specimen,b,y", *lines]))
    assert load("\n".join(["Specimen,b,y", *lines]), prepare=True).train_inputs.shape[1] == 1
    assert load("\n".join(["Specimen,b,y", *lines[::2], *lines[1::2]])).train_inputs.shape[1] == 2


def test_the_warning_names_all_columns_that_are_left_out_and_the_target(load):
    names = [f"answer_to_question_{j}" for j in range(12)]
    with pytest.warns(UserWarning, match=".*".join([*names, "12 of the 13 from which 'y'"])):
        load(f"{','.join(names)},a,y\n{'no,' * 12}1,0\n")


def test_a_missing_name_is_no_class(load):
    with pytest.raises(ValueError, match=r"missing in 1 line.*--prepare"):
        load("a,y\n1,cat\n2,NA\n")
    assert load("a,y\n1,severe\n2,none\n3,unknown\n").num_classes == 3


def test_a_first_line_that_looks_like_an_example_is_refused(load):
    with pytest.raises(ValueError, match=r"an example.*column 3, 'y'"):
        load("5.1,3.5,y\n4.9,3.0,n\n4.7,3.2,y\n")
    with pytest.raises(ValueError, match="like an example"):
        load("p,x,s\ne,x,f\np,b,f\ne,b,s\n" * 100, target="p", prepare=True)
    with pytest.raises(ValueError, match="like an example"):
        load("5.1,3.5,setosa\n4.9,3.0,setosa\n7.0,3.2,versicolor\n", target="setosa")
    assert load("0,1,2\n4.9,3.0,1\n", target="2").target_name == "2"
    assert load("400,450,500,label\n0.1,0.3,0.2,oak\n").train_inputs.shape == (1, 3)  # wavelengths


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
