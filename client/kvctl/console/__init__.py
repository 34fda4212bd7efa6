"""The web console of `kvctl ui`, and its saved copy, which `kvctl report` writes. See docs/console.md.

`sources` keeps the latest data of the cluster. One module per page turns that data into a view model, and the
Jinja templates render it. `app` maps URLs to pages behind `guard`, and `saved` renders them into one file.
The console decides nothing about health or latency itself: it calls the functions that the commands call.
"""
