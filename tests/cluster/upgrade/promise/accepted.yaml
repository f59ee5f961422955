# The differences from the last release, as the test prints them. An exit code may change only if the release's result was
# wrong; `because` says how, and the changelog tells the users. A difference that is no longer observed fails the test.
[]
