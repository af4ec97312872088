module example.invalid/stats

go 1.19
