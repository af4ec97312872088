// A 3 x 3 Gaussian blur. Beyond its edge, the picture continues with the nearest pixel.

@group(0) @binding(0) var<uniform> size: vec2i;
@group(0) @binding(1) var<storage, read> picture: array<vec3f>;
@group(0) @binding(2) var<storage, read_write> blurred: array<vec3f>;

@compute @workgroup_size(8, 8)
fn main(@builtin(global_invocation_id) id: vec3u) {
    let here = vec2i(id.xy);
    if (any(here >= size)) { return; }
    var sum = vec3f();
    for (var y = -1; y <= 1; y++) {
        for (var x = -1; x <= 1; x++) {
            let near = clamp(here + vec2i(x, y), vec2i(), size - 1);
            sum += picture[near.y * size.x + near.x] * f32((2 - abs(x)) * (2 - abs(y)));
        }
    }
    blurred[here.y * size.x + here.x] = sum * 0.0625;
}
