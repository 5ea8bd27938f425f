"""The promise: a template that works with Go works here and prints the same; the results are those of
Docker's client.
"""

from itertools import repeat
from typing import Any

import pytest

from shoal_common.template.evaluate import GoTemplate, StepBudget, reject_missing_key
from shoal_common.template.functions import DOCKER_FUNCTIONS, GO_FUNCTIONS
from shoal_common.template.printing import join_bounded
from shoal_common.template.syntax import TemplateError
from shoal_common.template.values import NilList, Stringer, Struct
from testkit.assertions import GoldenTable

GOLDEN = GoldenTable("template_errors")
WEB: dict[str, Any] = {
    "ID": "abc",
    "Spec": {
        "Name": "web",
        "Labels": {"a.b": "1", "c": "2"},
        "Args": ["sh", "-c"],
        "Replicas": 3,
        "Ratio": 0.25,
        "TTY": False,
        "None": None,
    },
    "Ports": [{"P": 80, "T": 8080}, {"P": 81, "T": 8081}],
    "Empty": [],
}


def rendered(text: str, dot: Any = WEB) -> str:
    return GoTemplate(text, functions=DOCKER_FUNCTIONS).render(dot)


@pytest.mark.parametrize(
    ("text", "out"),
    [
        ("plain", "plain"),
        ("{{ .ID }}: {{.Spec.Name}}", "abc: web"),
        ("{{.Spec.Labels}} {{.Spec.Args}}", "map[a.b:1 c:2] [sh -c]"),
        ("{{.Spec.Replicas}} {{.Spec.Ratio}} {{.Spec.TTY}} {{.Spec.None}}", "3 0.25 false <nil>"),
        ("{{.Spec.Labels.none}}", "<no value>"),
        ("{{(index .Ports 0).P}}", "80"),
        ("{{range .Ports}}{{.P}}->{{.T}} {{end}}", "80->8080 81->8081 "),
        ("{{range $i, $p := .Ports}}{{if $i}}, {{end}}{{$p.P}}{{end}}", "80, 81"),
        ("{{range $k, $v := .Spec.Labels}}{{$k}}={{$v}};{{end}}", "a.b=1;c=2;"),
        ("{{range .Empty}}x{{else}}none{{end}}", "none"),
        ("{{range 3}}{{.}}{{end}}", "012"),
        ('{{range $i, $e := split "a,b,c" ","}}{{if eq $i 1}}{{continue}}{{end}}{{$i}}{{$e}}{{end}}', "0a2c"),
        ('{{range split "a,b,c" ","}}{{if eq . "b"}}{{break}}{{end}}{{.}}{{end}}', "a"),
        ("{{if .Spec.TTY}}yes{{else if .Ports}}ports{{else}}no{{end}}", "ports"),
        ("{{with .Spec}}{{.Name}} of {{$.ID}}{{end}}", "web of abc"),
        ('{{with ""}}x{{else with "z"}}{{.}}{{end}}', "z"),
        ("{{$x := 1}}{{if true}}{{$x = 2}}{{end}}{{$x}}", "2"),
        ('{{define "x"}}[{{.}}]{{end}}{{template "x" .ID}}{{block "y" "q"}}<{{.}}>{{end}}', "[abc]<q>"),
        ("a {{- /* gone */ -}} b", "ab"),
        ("a {{- .ID -}} b", "aabcb"),
        ('{{ "}}" }}{{"\\u00e9\\x41\\101"}}', "}}éAA"),
        ("{{`raw\\n`}}{{'a'}} {{1.5}} {{0x1f}} {{1_000}} {{010}} {{-5}}", "raw\\n97 1.5 31 1000 8 -5"),
    ],
)
def test_the_language_is_gos(text: str, out: str) -> None:
    assert rendered(text) == out


@pytest.mark.parametrize(
    ("text", "out"),
    [
        ('{{and 1 0 2}} {{or 0 "" "x"}} {{not 1}} {{or 0 ""}}|', "0 x false |"),
        ("{{and .Spec.None .Spec.None.X}}", "<nil>"),
        (
            '{{eq "a" "b" "a"}} {{ne 1 2}} {{lt 1 2}} {{le 2 2}} {{gt "b" "a"}} {{ge 1.5 1.5}}',
            "true true true true true true",
        ),
        (
            (
                '{{len "é"}} {{len .Ports}} {{index "abc" 1}} {{index .Spec.Labels "a.b"}}|{{index '
                '.Spec.Labels "no"}}'
            ),
            "2 2 98 1|",
        ),
        ('{{slice "abcdef" 1 3}} {{slice "abcdef" 2}} {{slice (split "a,b,c" ",") 1 2}}', "bc cdef [b]"),
        ('{{print 1 2 "a" "b" 3 4 true}}|{{println 1 2 "a"}}', "1 2ab3 4 true|1 2 a\n"),
        ("{{html \"<a href='x'>&\"}}", "&lt;a href=&#39;x&#39;&gt;&amp;"),
        ('{{js "it\'s <b> = \\n é"}}', "it\\'s \\u003Cb\\u003E \\u003D \\u000A é"),
        ('{{urlquery "a b&c=d/é~" "x"}}', "a+b%26c%3Dd%2F%C3%A9~x"),
        ('{{json "<a>&"}} {{json .Spec.Args}} {{json .Spec.None}}', '"<a>&" ["sh","-c"] null'),
        (
            '{{join .Spec.Args "-"}} {{title "hello it\'s a-b_c"}} {{lower "AB"}} {{upper "ab"}}',
            "sh--c Hello It'S A-B_c ab AB",
        ),
        ('{{pad "x" 2 3}}|{{pad "" 2 3}}|{{truncate "abcdef" 3}} {{truncate "ab" 5}}', "  x   ||abc ab"),
        ('{{.Spec.Name | upper | printf "%s-%s" "b"}}', "b-WEB"),
    ],
)
def test_the_functions_are_gos_and_dockers(text: str, out: str) -> None:
    assert rendered(text) == out


@pytest.mark.parametrize(
    ("form", "out"),
    [
        (
            '"%03s|%-10s|%10s|%.2s|%5.1s|%-05s" "1" "ab" "ab" "abc" "xyz" "a"',
            "001|ab        |        ab|ab|    x|a    ",
        ),
        (
            '"%q %x %X % x %#x" "a\\"b\\n\\u202e" "hi" "hi" "hi" "hi"',
            '"a\\"b\\n\\u202e" 6869 6869 68 69 0x6869',
        ),
        ('"%t %5t|%-7t|" true true false', "true  true|false  |"),
        (
            '"%5.2f|%f|%e|%g|%G|%08.3f|%+.1f" 3.14159 1.5 1234.5 1e21 1e-7 -3.14159 2.0',
            " 3.14|1.500000|1.234500e+03|1e+21|1E-07|-003.142|+2.0",
        ),
        ('"%v %v %v %v" 0.25 123456789.0 1e20 0.00001', "0.25 1.23456789e+08 1e+20 1e-05"),
        (
            '"%5d|%-5d|%05d|%+d|%x|%#o|%O|%b|%c|%q|%U|%6.3d" 7 7 -7 7 255 8 8 5 65 65 65 7',
            "    7|7    |-0007|+7|ff|010|0o10|101|A|'A'|U+0041|   007",
        ),
        (
            '"%v %s %q %d" (split "a,b" ",") (split "a,b" ",") (split "a,b" ",") (split "a" ",")',
            '[a b] [a b] ["a" "b"] [%!d(string=a)]',
        ),
        ('"%*d|%-*d|%.*f" 5 42 5 42 2 3.14159', "   42|42   |3.14"),
        ('"%%|%[2]s %[1]s" "a" "b"', "%|b a"),
        ('"%s %d" "a"', "a %!d(MISSING)"),
        ('"%s" "a" "b" 3', "a%!(EXTRA string=b, int=3)"),
        ('"%d %s %t %f %d" "a" 5 1 1 1.5', "%!d(string=a) %!s(int=5) %!t(int=1) %!f(int=1) %!d(float64=1.5)"),
        ('"%s %v" nil nil', "%!s(<nil>) <nil>"),
        ('"%z 50%" 1', "%!z(int=1) 50%!(NOVERB)"),
        ('"%[3]d" 1', "%!d(BADINDEX)"),
        ('"%2000000000d %.2000000000f" 7 1.5', "%!(BADWIDTH)7 %!(BADPREC)1.500000"),
    ],
)
def test_printf_has_gos_verbs_and_flags(form: str, out: str) -> None:
    assert rendered(f"{{{{printf {form}}}}}") == out


@pytest.mark.parametrize(
    ("text", "said"),
    [
        ("{{.ID", "unclosed action"),
        ("{{.ID}", "bad character U\\+007D"),
        ('{{"a}}', "unterminated quoted string"),
        ("{{if .ID}}x", "unexpected EOF"),
        ("x{{end}}", "unexpected {{end}}"),
        ("{{nope .ID}}", 'function "nope" not defined'),
        ("{{if false}}{{nope}}{{end}}", 'function "nope" not defined'),
        ("{{.Spec.None.X}}", "nil pointer evaluating X"),
        ("{{.ID.X}}", "can't evaluate field X in type string"),
        ("{{$x}}", "undefined variable"),
        ("{{if true}}{{$x := 1}}{{end}}{{$x}}", "undefined variable"),
        ("{{index .Spec.Args 9}}", "error calling index: index out of range: 9"),
        ("{{index .Spec.Labels 1}}", "value has type int; should be string"),
        ('{{eq 1 "a"}}', "incompatible types for comparison"),
        ("{{len 3}}", "len of type int"),
        ("{{call nil}}", "call of nil"),
        ("{{call 1}}", "non-function 1 of type int"),
        ("{{upper 1}}", "expected string; found 1"),
        ("{{len}}", "wrong number of args for len: want 1 got 0"),
        ("{{}}", "missing value for command"),
        ("{{.ID | }}", "missing value for command"),
        ("{{1 | 2}}", "non executable command"),
        ("{{(.ID}}", "unclosed left paren"),
        ("{{.ID ~}}", "unexpected '~'"),
        ('{{template "x"}}', 'template "x" not defined'),
        ("{{break}}", "outside"),
        ("{{with .ID}}x{{else if .ID}}y{{end}}", "unexpected <if> in input"),
        ("{{if .ID}}x{{else with .ID}}y{{end}}", "unexpected <with> in input"),
        ("{{range .Ports}}x{{else range .Ports}}y{{end}}", "unexpected <range> in input"),
        ("{{if .ID}}x{{else .ID}}y{{end}}", 'unexpected ".ID" in else'),
        ("{{range .ID}}{{end}}", "can't iterate"),
        ("{{.ID 1}}", "can't give argument to non-function"),
        ('{{define "x"}}{{template "x"}}{{end}}{{template "x"}}', "maximum nesting depth"),
    ],
)
def test_what_is_wrong_with_a_template_is_said(text: str, said: str) -> None:
    with pytest.raises(TemplateError, match=said):
        rendered(text)


def test_a_method_takes_its_argument() -> None:
    assert rendered('{{.Label "a"}}', {"Label": lambda key: key * 2}) == "aa"


def test_an_object_prints_as_a_struct_and_is_json_as_it_came() -> None:
    port = Struct({"Name": "", "Target": 80, "Ports": NilList()}, raw={"Target": 80})
    assert rendered('{{.}} {{printf "%+v" .}} {{json .}} {{json .Ports}} {{if .}}is{{end}}', port) == (
        '{ 80 []} {Name: Target:80 Ports:[]} {"Target":80} null is'
    )
    with pytest.raises(TemplateError, match=r"can't evaluate field Nope.*Name, Ports, Target"):
        rendered("{{.Nope}}", port)


def test_a_value_may_say_itself_how_it_prints() -> None:
    class Loud(str, Stringer):
        __slots__ = ()

        def __str__(self) -> str:
            return str.upper(self)

    assert rendered('{{.}} {{json .}} {{split . "b"}} {{eq . "abc"}}', Loud("abc")) == 'ABC "abc" [A C] true'


@pytest.mark.parametrize(
    "text",
    [
        "{{range 1000000000}}{{end}}",
        "{{range 100000}}{{range 100000}}x{{end}}{{end}}",
        '{{$x := "ab"}}' + "{{$x = print $x $x $x $x}}" * 40,
        (
            '{{$x := printf "%1000000d" 1}}{{$y := print $x $x $x $x $x $x $x $x}}{{printf '
            '"%[1]s%[1]s%[1]s%[1]s%[1]s" $y}}'
        ),
    ],
)
def test_a_template_of_others_cannot_take_much(text: str) -> None:
    with pytest.raises(TemplateError):
        GoTemplate(text, functions=GO_FUNCTIONS, on_missing=reject_missing_key).render(
            {}, budget=StepBudget(50_000)
        )


def test_a_text_without_an_end_is_not_put_together_first() -> None:
    with GOLDEN.raises(ValueError, "output too long"):
        join_bounded(repeat("x" * 1000))
