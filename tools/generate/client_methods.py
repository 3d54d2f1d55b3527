"""Shows the client's methods in the API reference as callers see them; Griffe only reads the sources."""

from typing import Any

import griffe


class ClientMethods(griffe.Extension):
    """`put = call_method(calls.put)` is a method like that function; a `@shared` one is not always a coroutine."""

    def on_class(self, *, cls: griffe.Class, **_: Any) -> None:
        for name, member in list(cls.members.items()):
            if isinstance(member, griffe.Function) and any(str(each.value) == "shared" for each in member.decorators):
                member.labels.discard("async")
            call = member.value if isinstance(member, griffe.Attribute) else None
            if isinstance(call, griffe.ExprCall) and str(call.function) == "call_method":
                (argument,) = call.arguments
                assert isinstance(argument, griffe.Expr), "the argument is the name of a function"
                make = cls.modules_collection[argument.canonical_path]
                method = griffe.Function(name, lineno=member.lineno, returns=make.returns.slice)
                method.parameters, method.docstring = make.parameters, make.docstring
                cls.del_member(name)
                cls.set_member(name, method)
