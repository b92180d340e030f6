#!/bin/sh
# Each task goes to a cheap model first, and only wrong answers go to a dearer one. The provider is
# scripted, so no API key is needed. Extra arguments are options of `maxwell run`.
here=$(dirname "$0")
echo "Twelve sums go to the cheapest model. Those that the judge rejects go to the next."
exec python3 "$here/scripted_provider.py" \
    maxwell run --name sums --tasks "$here/sums.csv" --total-spend-max 5USD --spend-max 0.30USD \
    --escalate model=gpt-4.1-nano,gpt-4.1-mini,gpt-4.1 \
    --judge 'grep -qxF -- {answer}' "$@" \
    -- python3 "$here/ask.py" '{model}' '{question}'
