"""Prints TypeScript's types for the JSON of the admin API, from the .proto files that are given as arguments.

With them, tsc notices when the console uses a field or a call that does not exist.
"""

import re
import sys
from pathlib import Path

SCALARS = {
    "bool": "boolean",
    **dict.fromkeys(["int32", "uint32", "fixed32", "float", "double"], "number"),
    **dict.fromkeys(["int64", "uint64", "fixed64", "string", "bytes"], "string"),
}
ENUM = re.compile(r"enum (\w+) \{([^}]*)\}")
MESSAGE = re.compile(r"message (\w+) \{((?:[^{}]|\{[^{}]*\})*)\}")
FIELD = re.compile(r"(repeated |map<\w+, )?([\w.]+)>? (\w+) = \d+")
CALL = re.compile(r"rpc (\w+)\((\w+)\) returns \((\w+)\)")


def enums(text: str) -> dict[str, str]:
    return {name: " | ".join(map(repr, re.findall(r"(\w+) =", body))) for name, body in ENUM.findall(text)}


def main() -> None:
    text = re.sub(r"//.*", "", "".join(Path(path).read_text(encoding="utf-8") for path in sys.argv[1:]))
    messages = dict(MESSAGE.findall(text))
    calls = CALL.findall(text.split("service Admin {")[1].split("}")[0])
    print("interface Admin {")
    for name, request, response in calls:
        print(f"  {name}: {{ request: {request}, response: {response} }};")
    print("}")
    # Grows while it is read. The other messages are left out, because some have the names of browsers' types.
    wanted = list(dict.fromkeys(message for call in calls for message in call[1:]))
    for message in wanted:
        types = {**enums(text), **{name: name for name in messages}, **enums(messages[message]), **SCALARS}
        print(f"interface {message} {{")
        for label, kind, name in FIELD.findall(ENUM.sub("", messages[message])):
            single = types[kind.split(".")[-1]]
            # The gateway sends a map as the list of its entries.
            entries = f"{{ key?: string, value?: {single} }}[]"
            whole = {"": single, "repeated ": f"({single})[]"}.get(label, entries)
            print(f"  {name}?: {whole};")
            if single in messages and single not in wanted:
                wanted.append(single)
        print("}")


if __name__ == "__main__":
    main()
