"""Blocks of a token that are expensive to evaluate."""


def numbers(count):
    return "".join(f"n({n});" for n in range(count))


ITEMS = list(range(30))
JOIN = "n($a), n($b), n($c), n($d), n($e), $a + $b + $c + $d + $e < 0"
EXPENSIVE = {
    "join": [f"{numbers(24)} check if {JOIN}"],
    "rule": [f"{numbers(24)} m(1) <- {JOIN}"],
    "earlier block": [numbers(24), f"reject if {JOIN} trusting previous"],
    "derived facts": [
        f"{numbers(9)} m($a, $b) <- n($a), n($b); check if m($a, $b), m($c, $d), m($e, $f), false"
    ],
    "closures": ["check if " + "".join(f"{ITEMS}.all(${v} -> " for v in "abcde") + "true)))))"],
    "regex": [r'check if "a".matches("\\w{500}")'],
    "nested regex": ['check if "a".matches("((a{60}){60}){60}")'],
    "case folding": [r'check if "a".matches("(?i)\\p{Any}")'],
    "computed regex": ['p("a{9999}"); check if p($p), "a".matches($p)'],
    "shared string": ["check if " + " + ".join([f'"{"x" * 2500}"'] * 150) + ' == ""'],
    "nesting": [f"n({'[' * 30}1{']' * 30})"],
}
