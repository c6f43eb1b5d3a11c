"""Find the definitions that code can reach by name, using only the source.

A node is a top-level statement of a module. It leads to every definition that it names, in its own module or through
imports, which may be anywhere in the file. Four rules cover names that are looked up at run time:

- A module that is used as a value leads to everything it contains.
- A string that contains the name of a registered module, as in `algorithms.variant("local_sgd")`, leads to that
  module. An f-string that contains part of a name leads to all modules that it could name.
- Code that runs when a module is imported counts for everything in the module.
- Code that finds things by other means, such as `subprocess`, `importlib` or `__file__`, leads to `EVERYTHING`. If
  it is part of the wheel, which has neither tests nor documentation, it leads to `INSTALLED`.

Comments and docstrings do not count, except docstrings of classes, from which the laws read formulas. Refer to data by
`__file__`: a path relative to the current folder is not detected. `check_reach.py` compares the result with what runs.
"""

import ast
import fnmatch
import functools
import hashlib
import re
import subprocess
from collections import defaultdict
from pathlib import Path

import networkx as nx

ROOT = Path(__file__).parents[1]
PACKAGES = ("elastic_jax", "proofs_check", "experiments")
FOLDERS = (*PACKAGES, "tests")
EVERYTHING = ("everything", "")
"""Node that stands for all files of the checkout."""
INSTALLED = ("installed", "")
"""Node that stands for all files of `PACKAGES`."""
OPEN_ENDED = {"importlib", "pkgutil", "runpy", "subprocess"}
"""Packages that find code or data without naming it."""
OPEN_ENDED_BUILTINS = {"__import__", "eval", "exec"}
CURRENT_FOLDER = {"cwd", "getcwd"}
OPEN_ENDED_NAMES = {"__file__", "__path__", "__doc__", "getsource", *CURRENT_FOLDER}
HARMLESS = {
    "elastic_jax._core.registry": "its callers name what it imports",
    "elastic_jax._core.moved": "only programs of earlier versions import what it finds",
    "elastic_jax._core.by_name._part": "PARTS names what it imports",
    "elastic_jax._core.compiled_programs._zstandard": "it imports other packages",
    "elastic_jax._core.descriptions": "it copies the docstrings of classes, which count",
    "elastic_jax._reports.provenance": "it records the commit, which decides no result",
    "elastic_jax.data.packages._run": "it runs package managers",
    "elastic_jax.run._folder": "it looks up what the record of a run names",
    "proofs_check.listing.sentence": "it reads the docstring of a module that it is given, which counts",
    "proofs_check.page.articles.registered": "it reads the docstring of a module that it is given, which counts",
    "proofs_check.page.REPOSITORY": "links are relative to it",
    "expected_errors.HOME": "it tells where an error was raised",
}
"""Modules and definitions that may use these packages and names, with the reason."""
REGISTERED = re.compile(r"(elastic_jax\.algorithms\.\w+|elastic_jax\.problems|experiments)\.\w+")
"""Modules that are looked up by name. Statements of the theory are looked up by their `ID`."""
LOOKUPS = {
    "elastic_jax.algorithms.variant": {"FAMILIES", "GROUP", "importlib"},
    "elastic_jax.problems.problem": {"names", "importlib", "__name__"},
    "proofs_check.statement": {"statements"},
    "proofs_check._module": {"statements"},
    "proofs_check.page.render": {"families"},
    "proofs_check.page._verdict": {"statements"},
    "proofs_check.report._of_variant": {"ABOUT_METHODS", "variants"},
    "proofs_check.page.systems._variants": {"variants"},
    "laws.test_laws.over": {"SLOW"},
    "test_statements.outcomes": {"STATEMENTS"},
}
"""Definitions that only use the modules that they are given, and the names with which they list all registered ones."""
AT_IMPORT = {"FAMILIES", "__name__"}
"""Names with which import-time statements list all registered modules without using them."""
ONLY_MENTIONS = ("proofs_check.tables.",)
"""Packages whose strings lead nowhere: they tell where a page shows the outcomes that it is given."""
NOT_ON_IMPORT = ("TYPE_CHECKING", "__name__ == '__main__'")
"""Conditions of blocks that do not run on import."""
BESIDE = re.compile(rb'Path\(__file__\)\.with_name\("([\w.]+)"\)')
"""Reference to a data file in the same folder, which is treated as the attribute `__file__.offered.txt`."""
OF_OTHERS = re.compile(
    rb'importlib\.(import_module|util\.find_spec)(?=(\(|, |, args=\()"(?!%b)\w[\w.]*")' % "|".join(PACKAGES).encode()
)
"""Lookup of a module whose name is spelled out. In the wheel, it belongs to another package, whose version counts."""
PART_OF_A_NAME = re.compile(r"[^\W_]_|_[^\W_]|^\w+[.:]")
"""Text in an f-string that can name a module, such as "_sgd" in f"{name}_sgd", but not the x in f"{width}x{height}"."""


def digest(*parts):
    """Return a short hash of the parts' representations."""
    return hashlib.sha256(repr(parts).encode()).hexdigest()[:32]


def _is_installed(module):
    return module.partition(".")[0] in PACKAGES


def _is_text(node):
    return isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant) and type(node.value.value) is str


def _is_about_messages(node):
    return isinstance(node, ast.Expr) and ast.unparse(node).startswith("pytest.register_assert_rewrite(")


def _strip(tree):
    """Remove docstrings, except those of classes, and the parameters of tests, whose values are hashed instead."""
    for node in ast.walk(tree):
        if isinstance(getattr(node, "body", None), list):
            kept = 1 if isinstance(node, ast.ClassDef) else 0
            node.body = node.body[:kept] + [each for each in node.body[kept:] if not _is_text(each)] or [ast.Pass()]
        for decorator in getattr(node, "decorator_list", ()):
            if isinstance(decorator, ast.Call) and ast.unparse(decorator.func) in ("pytest.mark.parametrize", "over"):
                decorator.args, decorator.keywords = [], []


def _references(tree):
    """Return the dotted names in a tree, such as "stacked.add", and the words in its strings.

    * marks an inserted value.
    """
    names, strings, rest = set(), set(), [tree]
    while rest:
        node, attributes = rest.pop(), []
        if isinstance(node, ast.Constant) and type(node.value) is str:
            strings.add(node.value.replace("*", " "))
        elif isinstance(node, ast.JoinedStr):
            strings.add("".join(part.value if isinstance(part, ast.Constant) else "*" for part in node.values))
        while isinstance(node, ast.Attribute):
            attributes.insert(0, node.attr)
            node = node.value
        if isinstance(node, ast.Name):
            names.add(".".join([node.id, *attributes]))
        else:
            names.update(OPEN_ENDED_NAMES.intersection(attributes))
            rest.extend([node] if attributes else ast.iter_child_nodes(node))
    return sorted(names), words_in(strings)


def words_in(texts):
    """Return the words that may name a module. * marks an inserted value."""
    words = {word.strip(".:") for text in texts for word in re.findall(r"[\w.:*]+", text)}
    return sorted(word for word in words if "*" not in word or PART_OF_A_NAME.search(word))


def _bound_names(node):
    """Return the names that a top-level statement binds, and whether it has other effects on import."""
    if isinstance(node, ast.FunctionDef | ast.ClassDef):
        return [node.name], False
    inner = list(ast.walk(node))
    names = {each.id for each in inner if isinstance(each, ast.Name) and isinstance(each.ctx, ast.Store)}
    names |= {each.name for each in inner if isinstance(each, ast.FunctionDef | ast.ClassDef)}
    targets = getattr(node, "targets", [getattr(node, "target", None)])
    is_assignment = isinstance(node, ast.Assign | ast.AnnAssign | ast.AugAssign)
    return sorted(names), not (is_assignment and all(isinstance(each, ast.Name | ast.Tuple) for each in targets))


def _imports(node, package):
    """Return [name in this module, module, name there or ""] for each import in a tree."""
    found = []
    for each in ast.walk(node):
        if isinstance(each, ast.Import):
            for alias in each.names:
                root = alias.name.partition(".")[0]
                found += [[alias.asname or root, alias.name if alias.asname else root, ""], ["", alias.name, ""]]
        elif isinstance(each, ast.ImportFrom):
            above = package[: len(package) - each.level + 1] if each.level else []
            home = ".".join([*above, *([each.module] if each.module else [])])
            found += [[alias.asname or alias.name, home, alias.name] for alias in each.names]
    return found


def parse(module, text, *, is_package):
    """Return the definitions and imports of a file as plain data."""
    text = OF_OTHERS.sub(rb"_.\1", text) if _is_installed(module) else text
    tree = ast.parse(BESIDE.sub(rb"__file__.\1", text))
    about = ast.get_docstring(tree) or ""
    definitions, imports, at_import = [[["__doc__"], False, [], [], digest(module, about)]], [], []
    _strip(tree)
    package = module.split(".")[: None if is_package else -1]
    for node in tree.body:
        is_never_imported = isinstance(node, ast.If) and ast.unparse(node.test) in NOT_ON_IMPORT
        imports += _imports(node, package)
        if isinstance(node, ast.Import | ast.ImportFrom):
            at_import += [[home, name] for _, home, name in _imports(node, package)]
        elif not is_never_imported and not isinstance(node, ast.Pass) and not _is_about_messages(node):
            names, runs_at_import = _bound_names(node)
            decorators = [ast.unparse(each).partition(".") for each in getattr(node, "decorator_list", ())]
            names += {head for head, dot, _ in decorators if dot} - {each[0] for each in imports}  # as in @f.defjvp
            definitions.append([names, runs_at_import, *_references(node), digest(module, ast.dump(node))])
    return {"definitions": definitions, "imports": imports, "at_import": at_import}


class Module:
    """Definitions and imports of a file, by name."""

    def __init__(self, path, parsed):
        """Index the output of `parse`."""
        self.path, self.definitions, self.at_import = path, parsed["definitions"], parsed["at_import"]
        self.places, self.imports = defaultdict(list), defaultdict(list)
        for place, (names, *_) in enumerate(self.definitions):
            for name in names:
                self.places[name].append(place)
        for name, home, there in parsed["imports"]:
            self.imports[name].append((home, there))


class Source:
    """Dependency graph of the definitions in the checkout.

    A node is (module, place of a definition), (module, "*") for everything in a module, (module, "import") for the code
    that runs when it is imported, ("file", path) for data, ("text", digest) for a node without successors,
    `INSTALLED`, or `EVERYTHING`.
    """

    def __init__(self, parsed):
        """Read all files.

        Args:
            parsed: {digest of a file: output of `parse`} from an earlier run, which is updated in place.
        """
        self.modules, known, parser = {}, dict(parsed), files_digest(Path(__file__))
        parsed.clear()
        for path in (path for folder in FOLDERS for path in sorted((ROOT / folder).rglob("*.py"))):
            parts = path.relative_to(ROOT).with_suffix("").parts[: -1 if path.stem == "__init__" else None]
            if parts[0] == "tests":  # pytest imports test modules outside of packages by their file name
                parts = parts[1:] if (path.parent / "__init__.py").exists() else parts[-1:]
            name, text = ".".join(parts), path.read_bytes()
            key = digest(parser, name, text)
            parsed[key] = known.get(key) or parse(name, text, is_package=path.stem == "__init__")
            self.modules[name] = Module(path, parsed[key])
        self.named = {name: [name] for name in self.modules if "." in name}
        for name, module in self.modules.items():
            if REGISTERED.fullmatch(name):
                self.named.setdefault(name.rpartition(".")[2], []).append(name)
            elif name.startswith("proofs_check.theory.") and module.places["ID"]:
                [id] = module.definitions[module.places["ID"][0]][3]  # the same word for EC:E1 and EC:E1'
                self.named.setdefault(id, []).append(name)
        self._roots = {name.partition(".")[0] for name in self.modules}

    def of_string(self, text):
        """Return the nodes that a word in a string leads to."""
        if "*" in text:
            return [(module, "*") for name in fnmatch.filter(self.named, text) for module in self.named[name]]
        while "." in text and text not in self.named:
            text = text.rpartition(".")[0]  # "elastic_jax._core.registry.entry_points" is patched
        return [(module, "*") for module in self.named.get(text, ())]

    def of_name(self, module, name, *, within=""):
        """Return the nodes that a dotted name leads to, or none for a local name.

        Args:
            module: where the name is used.
            name: such as "stacked.add".
            within: the definition that uses it.
        """
        own, (head, *rest) = self.modules[module], name.split(".")
        is_harmless = module in HARMLESS or f"{module}.{within}" in HARMLESS
        anything = INSTALLED if _is_installed(module) and CURRENT_FOLDER.isdisjoint([head, *rest]) else EVERYTHING
        if head == "__file__" and rest and (beside := own.path.with_name(".".join(rest))).exists():
            return [("file", str(beside.relative_to(ROOT)))]
        is_open_ended = head in OPEN_ENDED_BUILTINS or OPEN_ENDED_NAMES.intersection([head, *rest])
        if is_open_ended and name != "__doc__" and not is_harmless:
            return [anything]
        if head == "__name__":
            return [(module, "*")]
        found = [(module, place) for place in own.places.get(head, ())]
        for home, there in own.imports.get(head, ()):
            if home.partition(".")[0] in OPEN_ENDED and not is_harmless:
                found.append(anything)
            if home == module:  # a package lists its own modules
                found += self.of_attribute(f"{home}.{there}", rest)
            else:
                found += self.of_attribute(home, [there, *rest] if there else rest)
        return found

    def of_attribute(self, module, names):
        """Return the nodes that a module's attribute leads to.

        For other packages its name, since their version is hashed.
        """
        if module.partition(".")[0] not in self._roots:
            return [("text", ".".join([module, *names[:1]]))]
        if not names or names[0].startswith("__"):
            return [(module, "*")]
        found = self.of_name(module, ".".join(names)) if module in self.modules else []
        if f"{module}.{names[0]}" in self.modules:
            found += self.of_attribute(f"{module}.{names[0]}", names[1:])
        if module in self.modules and not found:
            homes = [home for home, _ in self.modules[module].imports["*"]]
            found = [node for home in homes for node in self.of_attribute(home, names) if node != EVERYTHING]
        return found or [EVERYTHING]

    def _successors(self, module, place):
        own = self.modules[module]
        if place == "import":
            parent = module.rpartition(".")[0]
            imported = [name for home, there in own.at_import for name in (home, f"{home}.{there}")]
            found = [(name, "import") for name in [parent, *imported] if name in self.modules]
            return found + [(module, place) for place, each in enumerate(own.definitions) if each[1]]
        found = [(module, "import")]
        if place == "*":
            found += [(module, place) for place in range(len(own.definitions))]
            if own.path.stem == "__init__":  # its imports are available as attributes
                for home, there in (each for homes in own.imports.values() for each in homes):
                    found += self.of_attribute(home, [there] if there and there != "*" else [])
            return found
        names, runs_at_import, references, words, _ = own.definitions[place]
        to_all = LOOKUPS.get(".".join([module, *names[:1]]), AT_IMPORT if runs_at_import else set())
        for name in references:
            nodes = self.of_name(module, name, within="".join(names[:1]))
            if not to_all.isdisjoint(name.split(".")):  # code that registers counts, but not the registered modules
                homes = {home for home, _ in nodes if home in self.modules}
                nodes = [("text", each[-1]) for home in homes for each in self.modules[home].definitions]
            found += nodes
        if module.startswith(ONLY_MENTIONS):
            return found
        return found + [node for word in words for node in self.of_string(word)]

    def own_text(self, module, place):
        """Return the digest of a node's own text, or None if only its successors count."""
        if (module, place) == EVERYTHING:
            return files_digest(ROOT)
        if (module, place) == INSTALLED:
            return files_digest(ROOT, PACKAGES)
        if module == "file":
            return files_digest(ROOT / place)
        if module == "text":
            return place
        return self.modules[module].definitions[place][-1] if isinstance(place, int) else None

    @functools.cached_property
    def graph(self):
        """Directed graph from each node to the nodes that it depends on."""
        graph = nx.DiGraph()
        graph.add_node(EVERYTHING)
        for module, own in self.modules.items():
            for place in (*range(len(own.definitions)), "import", "*"):
                graph.add_edges_from(((module, place), each) for each in self._successors(module, place))
        return graph

    @functools.cached_property
    def _digests(self):
        groups, found = nx.condensation(self.graph), {}  # the nodes of a group depend on each other
        for group in reversed(list(nx.topological_sort(groups))):
            contents = {self.own_text(*node) for node in groups.nodes[group]["members"]} - {None}
            found[group] = digest(sorted(contents), sorted({found[each] for each in groups[group]}))
        return {node: found[group] for node, group in groups.graph["mapping"].items()}

    def reached(self, nodes):
        """Return these nodes and everything that they lead to."""
        return set(nodes).union(*(nx.descendants(self.graph, node) for node in nodes if node in self.graph))

    def content(self, nodes):
        """Return the digest of everything that these nodes lead to."""
        return digest(sorted({self._digests.get(node) or self.own_text(*node) for node in nodes}))


@functools.cache
def files_digest(path, folders=()):
    """Return the digest of a file or of all files in a folder.

    For the checkout, of all files that git does not ignore, or of those in `folders`.
    """
    if path == ROOT:
        command = ["git", "-C", str(ROOT), "ls-files", "--cached", "--others", "--exclude-standard", "-z", *folders]
        names = subprocess.run(command, capture_output=True, check=True, text=True).stdout.split("\0")
        files = [ROOT / name for name in names]
    else:
        files = [path, *path.rglob("*")]
    return digest(
        [(str(file.relative_to(ROOT)), digest(file.read_bytes())) for file in sorted(files) if file.is_file()]
    )
